// Carries the watches of a client. Those of one group share a stream, and move between the nodes.
//
//   choose a node --> begin after the last complete revision --> pass on the changes
//        ^                                                            |
//        +-- the stream breaks, or the node stops, lags or is silent -+
//
// A new watch joins an open stream at once, unless its node has refused a watch. The watches that
// have lost their node wait in one queue, and try the nodes in batches. The streams share
// connections, but not those of the calls, which large changes would delay.
// The first stream goes to the leader if it invites the watches, because it has each change first.
// feed.ts has the rules of one watch, and feed-stream.ts those of a stream.
import { randomInt } from "node:crypto";
import { type Client, connectivityState } from "@grpc/grpc-js";
import { outsideTransaction } from "../../base/transaction-guard.js";
import { clientError, type KvorumError } from "../../base/errors.js";
import { Feed, type FeedOwner } from "./feed.js";
import { FeedStream, type Route, type StreamOwner } from "./feed-stream.js";
import type { WatchResponse } from "../../generated/kvorumpb/v1/watch.js";
import type { Nodes } from "../nodes.js";
import { clearTimeout, performance, setTimeout, sleep } from "../../base/timers.js";

/** A node has this time to begin a watch. It doubles if all nodes need longer. */
const BEGIN_MS = 3_000;
const MIN_PAUSE_MS = 20;
const MAX_PAUSE_MS = 1_000;
/** How many watches try to continue at a time. */
const BATCH_WATCHES = 512;
/** Without this age, each of many failing groups would open a new connection. */
const MIN_CONNECTION_AGE_MS = 1_000;
/** For each route. Otherwise each watch that a full node begins would keep its own connection. */
const MAX_STREAMS = 4;

export type Request = {
  begin: Feed["begin"];
  /** The namespace or the partition, in the form of the field `namespace`. */
  group: string;
  /** Asks the leader for its revision. */
  newest: () => Promise<bigint>;
  /** Whether the revision of `begin` is known to exist. */
  isConfirmed: boolean;
};
type Link = { client: Client; streams: number; openedAt: number };

export class Feeds {
  /** The groups that have watches. */
  readonly groups = new Map<string, GroupFeeds>();
  /** Selects the address for new streams. It is random, so that clients spread over the nodes. */
  turn = randomInt(1 << 16);
  private readonly links = new Map<string, Link>();

  /** With `isBackground`, neither the streams nor their timers keep the program running. */
  constructor(
    readonly nodes: Nodes,
    readonly options = { isBackground: false },
  ) {}

  /** Returns a watch that has begun before the deadline. After `signal`, it throws its reason. */
  async open(request: Request, deadline: number, signal: AbortSignal): Promise<Feed> {
    signal.throwIfAborted();
    const group = this.groups.get(request.group) ?? new GroupFeeds(this, request.group);
    this.groups.set(request.group, group);
    const feed = new Feed(group, request.begin, request.newest, request.isConfirmed);
    signal.addEventListener("abort", () => feed.abort(signal.reason));
    const giveUp = () => feed.hasBegun || feed.fail(notBegun(feed.obstacle));
    const timer = setTimeout(giveUp, Math.max(deadline - performance.now(), 1)).unref();
    group.place(feed);
    await feed.next().finally(() => clearTimeout(timer));
    return feed;
  }

  link(address: string): Link {
    const dial = () => this.nodes.dialer.dial(address);
    const link = this.links.get(address) ?? {
      client: dial(),
      streams: 0,
      openedAt: performance.now(),
    };
    this.links.set(address, link);
    link.streams += 1;
    return link;
  }

  /** After a fault, the next stream connects again, because a Service may have a better node. */
  doubt(address: string, link: Link): void {
    if (performance.now() - link.openedAt >= MIN_CONNECTION_AGE_MS) this.forget(address, link);
  }

  release(address: string, link: Link): void {
    link.streams -= 1;
    if (link.streams) return;
    // An unused connection may stay, but one that is still connecting keeps the program running.
    // In the background, the next attempt must not begin before this one has let the program go.
    const delayMs = this.options.isBackground ? 0 : MIN_CONNECTION_AGE_MS;
    setTimeout(() => {
      const state = link.client.getChannel().getConnectivityState(false);
      const isUseful = state === connectivityState.READY && this.links.get(address) === link;
      if (link.streams || isUseful) return;
      this.forget(address, link);
      this.nodes.dialer.hangUp(link.client);
    }, delayMs).unref();
  }

  private forget(address: string, link: Link): void {
    if (this.links.get(address) === link) this.links.delete(address);
  }
}

/** The watches of one group. */
class GroupFeeds implements FeedOwner, StreamOwner {
  private readonly feeds = new Set<Feed>();
  private readonly streams = new Map<FeedStream, Link>();
  /** The watches that need a stream, in the order of their turns. */
  private readonly waiting = new Set<Feed>();
  private retrying?: AbortController;
  /** The last failure that `retryAll` has not handled yet. */
  private failed?: { route: Route; error: KvorumError };
  /** A watch whose revision a node has not reached, until the leader is asked. */
  private doubted?: Feed;
  private attempts = 0;
  private hasLostNode = false;

  constructor(
    private readonly all: Feeds,
    readonly group: string,
  ) {}

  get beginMs(): number {
    const rounds = this.attempts && Math.floor(this.attempts / this.all.nodes.entrances.length);
    return BEGIN_MS << Math.min(rounds, 3);
  }

  get isBackground(): boolean {
    return this.all.options.isBackground;
  }

  place(feed: Feed): void {
    this.feeds.add(feed);
    this.add([feed]);
  }

  forget(feed: Feed): void {
    this.waiting.delete(feed);
    if (!this.feeds.delete(feed) || this.feeds.size) return;
    this.all.groups.delete(this.group);
    this.retrying?.abort(); // Its timer would keep the program running.
  }

  accepts(first: WatchResponse): boolean {
    return this.all.nodes.identity.accepts(first, true);
  }

  retry(feeds: Feed[], route: Route, error: KvorumError): void {
    this.hasLostNode = true;
    if (route.address === this.address) this.all.turn += 1;
    if (error.reason === "FUTURE_REVISION") this.doubted = feeds[0];
    this.failed = { route, error };
    for (const feed of feeds) {
      feed.obstacle = error;
      if (!feed.isPaused) this.waiting.add(feed); // A paused one returns when it was read.
    }
    if (this.retrying) return;
    const { signal } = (this.retrying = new AbortController());
    void outsideTransaction(() => this.retryAll(signal));
  }

  onFailure(stream: FeedStream, { retryMs, reason }: KvorumError): void {
    const isFaulty = retryMs !== undefined && reason !== "NOT_LEADER";
    if (isFaulty) this.all.doubt(stream.route.address, this.streams.get(stream)!);
  }

  onClose(stream: FeedStream): void {
    this.all.release(stream.route.address, this.streams.get(stream)!);
    this.streams.delete(stream);
  }

  private get address(): string {
    const { entrances, invitation } = this.all.nodes;
    if (invitation && !this.hasLostNode) return invitation;
    return entrances[this.all.turn % entrances.length];
  }

  /** Adds the watches to a stream, and returns it. Undefined if they have failed instead. */
  private add(feeds: Feed[], route?: Route): FeedStream | undefined {
    try {
      const stream = this.choose(route);
      for (const feed of feeds) stream.add(feed);
      return stream;
    } catch (error) {
      for (const feed of feeds) feed.fail(error);
      return undefined;
    }
  }

  /** A stream has the token with which it was opened, so a new token needs a new stream. */
  private choose(redirect?: Route): FeedStream {
    const token = this.all.nodes.dialer.readToken();
    const route = redirect ?? { address: this.address };
    const refusing: FeedStream[] = [];
    for (const stream of this.streams.keys()) {
      if (stream.token !== token) continue;
      const fits = stream.route.address === route.address && stream.route.member === route.member;
      if ((fits || !redirect) && !stream.hasRefused) return stream;
      if (fits) refusing.push(stream);
    }
    const known = refusing.length < MAX_STREAMS ? undefined : refusing[0];
    const link = known ? this.streams.get(known)! : this.all.link(route.address);
    const stream = known ?? new FeedStream(this, route, token, link.client);
    this.streams.delete(stream); // It moves to the end, so that the streams take turns.
    this.streams.set(stream, link);
    return stream;
  }

  /** Tries the nodes until no watch waits. */
  private async retryAll(signal: AbortSignal): Promise<void> {
    const ref = !this.isBackground;
    for (let redirect: Route | undefined; this.waiting.size;) {
      const { failed } = this;
      redirect = failed && !redirect ? this.redirect(failed.route, failed.error) : undefined;
      if (!failed) this.attempts = 0;
      const pauseMs = failed && !redirect ? this.pauseMs(failed.error) : 0;
      // Without a pause, the stream still has to pass on the rest of its message first.
      await (pauseMs && sleep(pauseMs, undefined, { signal, ref }).catch(() => {}));
      await this.checkDoubted();
      this.failed = undefined; // The pause has covered those that have arrived meanwhile.
      const batch = this.waiting.values().take(BATCH_WATCHES).toArray();
      for (const feed of batch) this.waiting.delete(feed);
      if (batch.length) await this.add(batch, redirect)?.waitFor(batch);
    }
    [this.retrying, this.attempts] = [undefined, 0];
  }

  /** Returns the route to the leader if the error names one. */
  private redirect(route: Route, { reason, metadata }: KvorumError): Route | undefined {
    if (reason !== "NOT_LEADER" || !metadata.leader) return undefined;
    const isDirect = this.all.nodes.entrances.includes(metadata.address);
    return isDirect ? { address: metadata.address } : { ...route, member: metadata.leader };
  }

  private pauseMs({ reason, retryMs }: KvorumError): number {
    const ms = Math.min(MIN_PAUSE_MS * 2 ** this.attempts++, MAX_PAUSE_MS);
    return Math.max(ms * (0.5 + Math.random() / 2), reason === "OVERLOADED" ? retryMs! : 0);
  }

  /** Ends the waiting watches whose revision even the leader has not reached. */
  private async checkDoubted(): Promise<void> {
    const { doubted } = this;
    if (!doubted) return;
    this.doubted = undefined;
    const feeds = [...this.waiting]; // A watch that joins later can be ahead of the answer.
    const newest = await doubted.newest().catch(() => {}); // The next refusal repeats the check.
    if (newest !== undefined) for (const feed of feeds) feed.checkReached(newest);
  }
}

function notBegun(obstacle?: KvorumError): KvorumError {
  const { reason = "UNAVAILABLE", message = "the node is silent", metadata } = obstacle ?? {};
  const text = `no node has begun the watch in time: ${message}`;
  return clientError(reason, text, { isOutage: true, metadata });
}
