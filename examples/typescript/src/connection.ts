// Sends a call to one node after the other, until it is answered or its deadline has passed.
import { randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, credentials, Metadata, status } from "@grpc/grpc-js";
import type { MethodDefinition, ServiceError } from "@grpc/grpc-js";
import { ErrorInfo, RetryInfo } from "./generated/google/rpc/error_details.js";
import { Status } from "./generated/google/rpc/status.js";

export interface ConnectionOptions {
  /** The `host:port` of each node, or of a service in front of them. */
  addresses: string[];
  /** The contents of PEM files. Without `ca`, the nodes need certificates of a public CA. */
  tls?: { ca?: Buffer; cert?: Buffer; key?: Buffer };
  /** A name in the certificates of all nodes. Set it for TLS with IP addresses. */
  serverName?: string;
  token?: string;
  /** The time for a call with all its retries. The default is 30 seconds. */
  timeoutMs?: number;
}

const CHANNEL_OPTIONS = {
  "grpc.service_config": '{"loadBalancingConfig": [{"round_robin": {}}]}',
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 3_000,
  "grpc.max_reconnect_backoff_ms": 1_000,
  "grpc.dns_min_time_between_resolutions_ms": 1_000,
  "grpc.max_receive_message_length": 40 << 20,
};
/** A frozen node must not use up the time of the whole call. */
const ATTEMPT_MS = 6_000;
const { ABORTED, CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, UNKNOWN } = status;
const UNANSWERED = [ABORTED, CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, UNKNOWN];

export class KvorumError extends Error {
  /** A reason from kv.proto, such as "UNIQUE_VIOLATION", or else the name of the status code. */
  readonly reason: string;
  readonly metadata: Record<string, string>;
  /** False if it is certain that no attempt of the write was applied. */
  readonly mayBeApplied: boolean;
  /** Undefined if a retry cannot succeed. */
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

export class Connection {
  private readonly nodes: Client[];
  private readonly metadata = new Metadata();
  private readonly timeoutMs: number;
  private current: number;

  constructor({ addresses, tls, serverName, token, timeoutMs = 30_000 }: ConnectionOptions) {
    if (token && !tls) throw new Error("a token needs TLS, because others could read it");
    if (token) this.metadata.set("authorization", `Bearer ${token.trim()}`);
    const security = tls
      ? credentials.createSsl(tls.ca, tls.key, tls.cert)
      : credentials.createInsecure();
    const name = serverName ? { "grpc.ssl_target_name_override": serverName } : {};
    const options = { ...CHANNEL_OPTIONS, ...name };
    this.nodes = addresses.map((address) => new Client(address.trim(), security, options));
    this.current = randomInt(addresses.length);
    this.timeoutMs = timeoutMs;
  }

  /** `request` runs for each attempt. A write needs an origin, or it could be applied twice. */
  async call<In, Out>(method: MethodDefinition<In, Out>, request: () => In): Promise<Out> {
    const end = performance.now() + this.timeoutMs;
    for (let error: KvorumError | undefined; ;) {
      const node = this.current;
      // gRPC would report an integer that is out of range as INTERNAL, which is retried.
      const bytes = method.requestSerialize(request());
      const deadline = Date.now() + Math.min(ATTEMPT_MS, end - performance.now());
      const [failure, response] = await new Promise<[ServiceError | null, Out?]>((resolve) =>
        this.nodes[node].makeUnaryRequest(
          method.path,
          (same) => same,
          method.responseDeserialize,
          bytes,
          this.metadata,
          { deadline },
          (...answer) => resolve(answer),
        ),
      );
      if (!failure) return response!;
      error = new KvorumError(failure, error);
      if (error.retryMs === undefined) throw error;
      if (this.current === node) this.current = (node + 1) % this.nodes.length;
      const pause = error.retryMs + randomInt(50);
      if (performance.now() + pause >= end) throw error;
      await sleep(pause);
    }
  }

  close(): void {
    for (const node of this.nodes) node.close();
  }
}
