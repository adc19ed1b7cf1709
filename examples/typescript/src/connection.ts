// Sends a call to one node after the other, until it is answered or its deadline has passed.
import { randomInt } from "node:crypto";
import { readFileSync } from "node:fs";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { Client, credentials, Metadata, status } from "@grpc/grpc-js";
import type { MethodDefinition, ServiceError } from "@grpc/grpc-js";
import { Channel, serviceError } from "./channel.js";
import { CircuitBreaker } from "./circuit-breaker.js";
import { ErrorInfo, RetryInfo } from "./generated/google/rpc/error_details.js";
import { Status } from "./generated/google/rpc/status.js";
import { Semaphore } from "./semaphore.js";

export interface ConnectionOptions {
  /** The `host:port` of each node, or of a service in front of them. */
  addresses: string[];
  /** The contents of PEM files. Without `ca`, the nodes need certificates of a public CA. */
  tls?: { ca?: Buffer; cert?: Buffer; key?: Buffer };
  /** A name in the certificates of all nodes. Set it for TLS with IP addresses. */
  serverName?: string;
  token?: string;
  /** The path of a file with the token. Each call reads it, so the token can be rotated. */
  tokenFile?: string;
  /** The time for a call with all its retries. The default is 30 seconds. */
  timeoutMs?: number;
  /** After a call has timed out, further calls fail at once until the cluster answers again. */
  circuitBreaker?: boolean;
}

const CHANNEL_OPTIONS = {
  // grpc-js has no health checks, so round_robin would keep using a node that is cut off.
  "grpc.service_config": '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}',
  // Otherwise, a new channel would share the connection of the channel that it replaces.
  "grpc.use_local_subchannel_pool": 1,
  // As in Python: https_proxy is meant for the internet, not for the nodes.
  "grpc.enable_http_proxy": 0,
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 3_000,
  "grpc.max_reconnect_backoff_ms": 1_000,
  "grpc.dns_min_time_between_resolutions_ms": 1_000,
  "grpc.max_receive_message_length": 40 << 20,
};
/** A frozen node must not use up the time of the whole call. */
const ATTEMPT_MS = 6_000;
/** With a short timeout, a call leaves a frozen node after twice this share of its time. */
const PATIENCE_SHARE = 0.2;
const MIN_PATIENCE_MS = 250;
/** Further calls wait here. On a node, they would time out, and their retries would add load. */
const MAX_CONCURRENT_CALLS = 64;
/** After this share of its time, a waiting call is not sent, because it could hardly finish. */
const MAX_WAITING_SHARE = 0.8;
/** This limits the rate of new connections during an outage. */
const MIN_CHANNEL_AGE_MS = 1_000;
const { ABORTED, CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, UNKNOWN } = status;
const UNANSWERED = [ABORTED, CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, UNKNOWN];

export class KvorumError extends Error {
  /** A reason from kv.proto, such as "UNIQUE_VIOLATION", or else the name of the status code. */
  readonly reason: string;
  readonly metadata: Record<string, string>;
  /** False if it is certain that no attempt of the write was applied. */
  readonly mayBeApplied: boolean;
  /** The pause before the next attempt. Undefined if the client does not retry this error. */
  readonly retryMs?: number;

  constructor(cause: ServiceError, earlier?: KvorumError) {
    super(cause.message, { cause });
    const [packed] = cause.metadata.get("grpc-status-details-bin");
    const details = packed ? Status.decode(packed as Buffer).details : [];
    const detail = (type: string) =>
      details.find(({ typeUrl }) => typeUrl.endsWith(type))?.value ?? Buffer.alloc(0);
    const { reason, metadata } = ErrorInfo.decode(detail("google.rpc.ErrorInfo"));
    const { retryDelay } = RetryInfo.decode(detail("google.rpc.RetryInfo"));
    const isUnanswered = !retryDelay && UNANSWERED.includes(cause.code);
    this.reason = reason || status[cause.code];
    this.metadata = metadata;
    this.mayBeApplied = earlier?.mayBeApplied || isUnanswered || reason === "RESULT_FORGOTTEN";
    if (retryDelay) this.retryMs = Number(retryDelay.seconds) * 1000 + retryDelay.nanos / 1e6;
    if (isUnanswered) this.retryMs = 100;
  }
}

/** Returns an error that the client reports in the place of a node. */
export function refusal(code: status, details: string): KvorumError {
  return new KvorumError(serviceError(code, details));
}

/** The error of a call that was never sent, because too many calls were ahead of it. */
function notSent(): KvorumError {
  const details = "the call was not sent, because it has waited too long for earlier calls";
  return refusal(status.RESOURCE_EXHAUSTED, details);
}

/** Whether a call has failed with an error that it would have retried if it had had more time. */
const isTimeout = (error: unknown): error is KvorumError =>
  error instanceof KvorumError && error.retryMs !== undefined;

export type Call = <In, Out>(method: MethodDefinition<In, Out>, request: () => In) => Promise<Out>;

export class Connection {
  private readonly channels: Channel[];
  private readonly open: (index: number) => Channel;
  private readonly readToken: () => string | undefined;
  private readonly calls = new Semaphore(MAX_CONCURRENT_CALLS);
  private readonly timeoutMs: number;
  private breaker?: CircuitBreaker;
  private current: number;
  private isClosed = false;

  constructor({ addresses, tls, serverName, token, tokenFile, timeoutMs }: ConnectionOptions) {
    if ((token || tokenFile) && !tls) {
      throw new Error("a token needs TLS, because others could read it");
    }
    this.readToken = () => token || (tokenFile && readFileSync(tokenFile, "utf8"));
    const security = tls
      ? credentials.createSsl(tls.ca, tls.key, tls.cert)
      : credentials.createInsecure();
    const name = serverName ? { "grpc.ssl_target_name_override": serverName } : {};
    const options = { ...CHANNEL_OPTIONS, ...name };
    this.timeoutMs = timeoutMs ?? 30_000;
    const patienceMs = Math.max(this.timeoutMs * PATIENCE_SHARE, MIN_PATIENCE_MS);
    const ms = 2 * patienceMs < ATTEMPT_MS ? patienceMs : undefined;
    const nodes = addresses.map((address) => address.trim());
    const connect = (index: number) => new Client(nodes[index % nodes.length], security, options);
    this.open = (index) => new Channel(nodes[index], connect(index), () => connect(index + 1), ms);
    this.channels = nodes.map((_, index) => this.open(index));
    this.current = randomInt(addresses.length);
  }

  /** Adds a circuit breaker. Its probe is `read`, whose calls are never refused. */
  guard(read: (call: Call) => Promise<unknown>): void {
    const call: Call = (...given) => this.send(...given, performance.now() + this.timeoutMs);
    this.breaker = new CircuitBreaker(() =>
      read(call).then(
        () => true,
        (error) => !isTimeout(error),
      ),
    );
  }

  /** `request` runs for each attempt. A write needs an origin, or it could be applied twice. */
  async call<In, Out>(method: MethodDefinition<In, Out>, request: () => In): Promise<Out> {
    const began = performance.now();
    if (this.breaker) await this.admit();
    // Waiting needs no timer, because all calls ahead of this one have earlier deadlines.
    return this.calls.run(async () => {
      if (this.breaker) await this.admit(); // It may have opened while this call was waiting.
      if (performance.now() - began > this.timeoutMs * MAX_WAITING_SHARE) throw notSent();
      try {
        return await this.send(method, request, began + this.timeoutMs);
      } catch (error) {
        if (isTimeout(error)) void this.breaker?.onTimeout(error, began);
        throw error;
      }
    });
  }

  close(): void {
    this.isClosed = true;
    for (const channel of this.channels) channel.close();
  }

  private async admit(): Promise<void> {
    const details = this.breaker?.refuse();
    if (!details) return;
    await setImmediate(); // A caller that retries at once must let the probe run.
    throw Object.assign(refusal(UNAVAILABLE, details), { mayBeApplied: false });
  }

  private async send<In, Out>(method: MethodDefinition<In, Out>, request: () => In, end: number) {
    const metadata = new Metadata();
    const token = this.readToken()?.trim();
    if (token) metadata.set("authorization", `Bearer ${token}`);
    for (let error: KvorumError | undefined; ;) {
      if (this.isClosed) throw error ?? new Error("the client is closed");
      const channel = this.channels[this.current];
      const ms = Math.min(ATTEMPT_MS, end - performance.now());
      const [failure, response] = await channel.attempt(method, request(), metadata, ms);
      if (!failure) {
        this.breaker?.onAnswer();
        return response!;
      }
      error = new KvorumError(failure, error);
      if (error.retryMs === undefined) throw error;
      this.leave(channel, error);
      const pause = error.retryMs + randomInt(50);
      if (performance.now() + pause >= end) throw error;
      await sleep(pause);
    }
  }

  /**
   * Moves on to the next address, and replaces the channel that has failed. A node that is cut off
   * from the others keeps its connections, and a Service sends only new ones to a ready node.
   */
  private leave(channel: Channel, { reason }: KvorumError): void {
    if (this.isClosed || channel !== this.channels[this.current]) return;
    if (reason !== "OVERLOADED" && performance.now() - channel.openedAt >= MIN_CHANNEL_AGE_MS) {
      channel.close();
      this.channels[this.current] = this.open(this.current);
    }
    this.current = (this.current + 1) % this.channels.length;
  }
}
