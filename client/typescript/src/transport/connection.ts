// Sends a call to one node after the other, until it is answered or its deadline has passed.
//
// nodes.ts chooses the node, channel.ts makes an attempt, and retries.ts handles its failure.
import { randomInt } from "node:crypto";
import { setMaxListeners } from "node:events";
import { type MethodDefinition, type ServiceError, status } from "@grpc/grpc-js";
import type { Route } from "./channel.js";
import { CircuitBreaker } from "./circuit-breaker.js";
import { Dialer } from "./dialer.js";
import { clientError, isFromNode, KvorumError, serviceError } from "../base/errors.js";
import { Feeds } from "./watches/feeds.js";
import type { TxnRequest } from "../generated/kvorumpb/v1/kv.js";
import { Nodes } from "./nodes.js";
import type { ConnectionOptions } from "./options.js";
import { Semaphore } from "../base/semaphore.js";
import { MAX_TIMER_MS, nextTurn, performance, setTimeout, sleep } from "../base/timers.js";
import { Retries } from "./retries.js";
import type { Turn } from "./write-order.js";

/** A frozen node must not use up the time of the whole call. */
const ATTEMPT_MS = 6_000;
/** With a short timeout, a call leaves a frozen node after twice this share of its time. */
const PATIENCE_SHARE = 0.2;
const MIN_PATIENCE_MS = 250;
/** Further calls wait here. On a node, they would time out, and their retries would add load. */
const MAX_CONCURRENT_CALLS = 64;
/** After this share of its time, a waiting call is not sent, because it could hardly finish. */
const MAX_WAITING_SHARE = 0.8;
/** While the nodes elect a leader, a retry waits up to this time, and looks this often. */
const ELECTION_WAIT_MS = 2_000;
const ELECTION_LOOK_MS = 50;
/** How long `close` waits for the holders of locks, whose signals it has aborted. */
const HOLDERS_WAIT_MS = 2_000;

const closed = (mayBeApplied = false) =>
  clientError("CLOSED", "the client is closed", { mayBeApplied });

/** The error of a call that was never sent, because too many calls were ahead of it. */
function notSent(): KvorumError {
  const details = "the call was not sent, because it has waited too long for earlier calls";
  return clientError("RESOURCE_EXHAUSTED", details, { isOutage: true });
}

/** Whether a call has failed with an error that it would have retried if it had had more time. */
export const isTimeout = (error: unknown): error is KvorumError =>
  error instanceof KvorumError && error.retryMs !== undefined;

export type Call = <In, Out>(method: MethodDefinition<In, Out>, request: () => In) => Promise<Out>;

/** What is special about one call. */
export interface Way {
  /** The place of a write among those to its keys. */
  turn?: Turn;
  /** The call may be retried for this time, if that of the client is shorter. */
  timeoutMs?: number;
  /** The group of a partition, to which the call goes on a stream. */
  group?: string;
  /** The call does not wait behind the other calls of the client. */
  isUrgent?: boolean;
}

export class Connection {
  readonly timeoutMs: number;
  /** Is equal for connections that were given the same addresses. */
  readonly cluster: string;
  readonly feeds: Feeds;
  readonly backgroundFeeds: Feeds;
  private readonly ending = new AbortController();
  private readonly nodes: Nodes;
  private readonly partitions = new Map<string, Nodes>();
  private readonly dialer: Dialer;
  private readonly calls = new Semaphore(MAX_CONCURRENT_CALLS);
  private readonly holders = new Set<Promise<void>>();
  private breaker?: CircuitBreaker;
  private hasAnswered = false;
  /** The newest failure of the kind that calls retry, and the time of the newest retry. */
  private setback?: { failure: ServiceError; at: number };
  private retriedAt = -Infinity;
  private closing?: Promise<void>;
  private isClosed = false;

  constructor(options: ConnectionOptions) {
    this.cluster = options.addresses.toSorted().join();
    this.dialer = new Dialer(options);
    this.timeoutMs = options.timeoutMs ?? 30_000;
    const patienceMs = Math.max(this.timeoutMs * PATIENCE_SHARE, MIN_PATIENCE_MS);
    const ms = 2 * patienceMs < ATTEMPT_MS ? patienceMs : undefined;
    this.nodes = new Nodes(options.addresses, this.dialer, options.namespace || "default", ms);
    this.feeds = new Feeds(this.nodes);
    this.backgroundFeeds = new Feeds(this.nodes, { isBackground: true });
    setMaxListeners(0, this.ending.signal);
  }

  /** Is aborted when `close` begins. */
  get signal(): AbortSignal {
    return this.ending.signal;
  }

  /** Adds a circuit breaker. Its probe is `read`, whose calls are never refused. */
  guard(read: (call: Call) => Promise<unknown>): void {
    const call: Call = (...given) => this.send(...given, performance.now());
    this.breaker = new CircuitBreaker(() =>
      read(call).then(
        () => true,
        (error) => !isTimeout(error),
      ),
    );
  }

  /** `request` runs for each attempt. A write needs an origin, or it could be applied twice. */
  async call<In, Out>(
    method: MethodDefinition<In, Out>,
    request: () => In,
    way: Way = {},
  ): Promise<Out> {
    const began = performance.now();
    const timeoutMs = Math.max(this.timeoutMs, way.timeoutMs ?? 0);
    if (this.breaker) await this.admit();
    // The calls ahead of this one have earlier deadlines. If they may not, client.ts has a timer.
    const work = async () => {
      if (this.breaker) await this.admit(); // It may have opened while this call was waiting.
      if (performance.now() - began > timeoutMs * MAX_WAITING_SHARE) throw notSent();
      try {
        return await this.send(method, request, began, { ...way, timeoutMs });
      } catch (error) {
        if (!way.turn && error instanceof KvorumError)
          Object.assign(error, { mayBeApplied: false });
        if (isTimeout(error)) void this.breaker?.onTimeout(error, began);
        throw error;
      }
    };
    return this.calls.run(work, way.isUrgent);
  }

  /** Throws after `close`. `call` does not, because a started write may need several calls. */
  checkOpen(): void {
    if (this.closing) throw closed();
  }

  /** Lets `close` wait a moment, until the returned function is called. */
  delayClose(): () => void {
    const { promise, resolve } = Promise.withResolvers<void>();
    this.holders.add(promise);
    return () => {
      this.holders.delete(promise);
      resolve();
    };
  }

  /** Disconnects as soon as the calls in progress have ended, or ends them after `timeoutMs`. */
  close(timeoutMs = Infinity): Promise<void> {
    this.ending.abort(closed());
    // The calls keep the program running, so this timer need not.
    if (timeoutMs <= MAX_TIMER_MS) setTimeout(() => this.disconnect(), timeoutMs).unref();
    return (this.closing ??= (async () => {
      if (this.holders.size) await this.waitForHolders(Math.min(HOLDERS_WAIT_MS, timeoutMs));
      // The next call of a started write follows its last one in the same turn of the event loop.
      do await this.calls.idle().then(() => nextTurn());
      while (!this.calls.isIdle);
      this.disconnect();
    })());
  }

  private async waitForHolders(ms: number): Promise<void> {
    const timer = new AbortController();
    await Promise.race([Promise.all(this.holders), sleep(ms, undefined, timer)]);
    timer.abort();
  }

  private disconnect(): void {
    this.isClosed = true;
    for (const nodes of [this.nodes, ...this.partitions.values()]) nodes.close();
  }

  /** Waits for an earlier write to the same key. Calls for other keys go on meanwhile. */
  private async waitForTurn(turn: Turn, began: number, timeoutMs: number, error?: KvorumError) {
    // In an outage, the write gets the time and the error that its own attempts would have had.
    const deadline = () => {
      const share = error || this.retriedAt > began ? 1 : MAX_WAITING_SHARE;
      return Math.min(began + timeoutMs * share, performance.now() + MAX_TIMER_MS);
    };
    const isInTime = await this.calls.outside(turn.change(), deadline);
    if (this.breaker && !error) await this.admit();
    if (isInTime) return;
    if (error || !this.setback || this.setback.at < began) throw error ?? notSent();
    throw Object.assign(new KvorumError(this.setback.failure), { mayBeApplied: false });
  }

  private async admit(): Promise<void> {
    const details = this.breaker?.refuse();
    if (!details) return;
    await nextTurn(); // A caller that retries at once must let the probe run.
    throw clientError("UNAVAILABLE", details, { isOutage: true });
  }

  private async send<In, Out>(
    method: MethodDefinition<In, Out>,
    request: () => In,
    began: number,
    { turn, timeoutMs = this.timeoutMs, group }: Way = {},
  ) {
    const end = began + timeoutMs;
    const nodes = group ? this.nodesOf(group) : this.nodes;
    nodes.useToken(this.dialer.readToken());
    const retries = new Retries(nodes, end);
    for (;;) {
      if (this.isClosed) throw closed(retries.error?.mayBeApplied);
      // This check precedes `request`, because the cluster limits the open numbers of a client.
      if (turn && !turn.isNext) {
        await this.waitForTurn(turn, began, timeoutMs, retries.error);
        continue;
      }
      const channel = nodes.choose();
      const ms = Math.min(ATTEMPT_MS, end - performance.now());
      const fields = retries.needsHeadroom ? { ...request(), useHeadroom: true } : request();
      const route = channel.route(method, fields, retries.mayStream);
      if (turn && !turn.enter(laneOf(route))) {
        await this.waitForTurn(turn, began, timeoutMs, retries.error);
        continue;
      }

      if (turn) turn.isInDoubt = true;
      let outcome = await channel.attempt(method, route, ms);
      turn?.exit();
      if (!channel.isIdentified && (!outcome.failure || isFromNode(outcome.failure))) {
        const problem = await channel.identify();
        if (problem) outcome = { failure: serviceError(status.UNAVAILABLE, problem) };
      }
      const { failure } = outcome;
      if (!failure) {
        this.hasAnswered = true;
        this.breaker?.onAnswer();
        return outcome.response!;
      }

      if (this.isClosed) throw closed(new KvorumError(failure, retries.error).mayBeApplied);
      const failed = retries.record(outcome, fields as Partial<TxnRequest>);
      const { error } = failed;
      if (turn) turn.isInDoubt = error.mayBeApplied;
      if (error.retryMs !== undefined) this.setback = { failure, at: performance.now() };
      if (retries.prepare(failed, channel) === "NOW") continue;
      if (!this.hasAnswered && !isFromNode(failure)) {
        error.message += this.dialer.adviceOnTls(channel.address);
      }
      if (!(await this.pause(nodes, error.retryMs ?? 100, end))) throw error;
      this.retriedAt = performance.now();
    }
  }

  private nodesOf(group: string): Nodes {
    if (!this.partitions.has(group)) this.partitions.set(group, this.nodes.forGroup(group));
    return this.partitions.get(group)!;
  }

  /** Waits before a retry. Returns false at once if no time would be left for the retry. */
  private async pause(nodes: Nodes, retryMs: number, end: number): Promise<boolean> {
    const [now, ms] = [performance.now(), retryMs + randomInt(50)];
    if (now + ms >= end) return false;
    await sleep(ms);
    // Attempts during an election would only take the time of the next leader.
    const until = now + Math.min(ELECTION_WAIT_MS, (end - now) / 2);
    while (!this.isClosed && performance.now() < until && nodes.awaitsLeader()) {
      await sleep(ELECTION_LOOK_MS);
    }
    return true;
  }
}

/** Returns the lane of an attempt (write-order.ts). A new object is a lane of its own. */
const laneOf = ({ stream }: Route): object => (stream?.session.keepsOrder ? stream.session : {});
