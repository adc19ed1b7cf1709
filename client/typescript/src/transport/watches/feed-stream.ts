// The stream that the watches of a group share on one node. feeds.ts chooses the node.
//
// The client always reads the stream, because the node pauses the watches whose readers are slow.
// The stream ends with its last watch.
import { type Client, type ClientDuplexStream, type ServiceError, status } from "@grpc/grpc-js";
import { markAsBackground } from "../background.js";
import { metadataOf } from "../dialer.js";
import { errorOfReply, KvorumError, serviceError } from "../../base/errors.js";
import type { Feed, FeedCarrier } from "./feed.js";
import {
  WatchRequest,
  type WatchResponse,
  WatchService,
} from "../../generated/kvorumpb/v1/watch.js";
import type { WatchUpdate } from "../../generated/kvorumpb/v1/watch.js";
import { clearTimeout, performance, setTimeout } from "../../base/timers.js";
import { untraced } from "../../base/tracing.js";

/** A healthy node sends a message in each interval, so the client leaves after three silent ones. */
const SILENT_INTERVALS = 3;
const MAX_BATCH = 256;
/** Another node, or a later attempt, can continue a watch that has ended for these reasons. */
const PASSING = ["NOT_LEADER", "NO_LEADER", "FUTURE_REVISION"];

/** With a `member`, the node at the address relays the stream to it. */
export type Route = { address: string; member?: string };

export interface StreamOwner {
  /** The namespace or the partition, in the form of the field `namespace`. */
  readonly group: string;
  /** How long a node may be silent while a watch begins. */
  readonly beginMs: number;
  /** Whether the program may end while the stream is open. */
  readonly isBackground: boolean;
  /** Returns false if the first response of a stream comes from another cluster. */
  accepts(first: WatchResponse): boolean;
  /** Finds another stream for watches that the node cannot continue. */
  retry(feeds: Feed[], route: Route, failure: KvorumError): void;
  /** The stream, which is still open, or one of its watches has failed. */
  onFailure(stream: FeedStream, error: KvorumError): void;
  onClose(stream: FeedStream): void;
}

export class FeedStream implements FeedCarrier {
  /** True if the node has ended a watch that may continue, and none began or closed since. */
  hasRefused = false;
  private readonly call: ClientDuplexStream<WatchRequest, WatchResponse>;
  private readonly feeds = new Map<bigint, Feed>();
  private readonly beginning = new Set<Feed>();
  /** The other watches, by their progress interval. */
  private readonly begun = new Map<number, Set<Feed>>();
  private awaited?: { feeds: Set<Feed>; resolve: () => void };
  private readonly requests: Partial<WatchRequest>[] = [];
  private lastId = 0n;
  private first?: WatchResponse;
  private timer?: NodeJS.Timeout;
  private silentAt = Infinity;
  private isOpen = true;

  constructor(
    private readonly owner: StreamOwner,
    readonly route: Route,
    readonly token: string,
    client: Client,
  ) {
    const metadata = metadataOf(token);
    metadata.set("kvorum-redirect", "true");
    metadata.set("kvorum-namespace", owner.group);
    if (route.member) metadata.set("kvorum-member", route.member);
    if (owner.isBackground) markAsBackground(metadata);
    const { path, requestSerialize, responseDeserialize } = WatchService.watch;
    this.call = untraced(() =>
      client.makeBidiStreamRequest(path, requestSerialize, responseDeserialize, metadata),
    );
    this.call.on("data", (response: WatchResponse) => this.receive(response));
    this.call.on("error", (error: ServiceError) => this.leave(new KvorumError(error)));
    this.call.on("end", () => this.leave(this.unavailable("has ended the stream")));
  }

  /** Begins the watch after its position. */
  add(feed: Feed): void {
    [feed.stream, feed.id] = [this, ++this.lastId];
    this.feeds.set(feed.id, feed);
    this.beginning.add(feed);
    this.send({ begin: { ...feed.begin, watchId: feed.id } });
    if (performance.now() + this.owner.beginMs < this.silentAt) this.restartTimer();
  }

  /** Waits until each of the watches that were just added has begun or has left the stream. */
  waitFor(feeds: Feed[]): Promise<void> {
    return new Promise((resolve) => (this.awaited = { feeds: new Set(feeds), resolve }));
  }

  /** Ends the watch on the node, which has room for another one then. */
  remove(feed: Feed): void {
    this.hasRefused = false;
    this.send({ end: { watchId: feed.id } });
    this.detach(feed);
  }

  resume(feed: Feed): void {
    this.send({ resume: { watchId: feed.id } });
  }

  private send(request: Partial<WatchRequest>): void {
    if (this.requests.push(request) === 1) queueMicrotask(() => this.flush());
  }

  private flush(): void {
    while (this.isOpen && this.requests.length) {
      const requests = this.requests.splice(0, this.first?.shared ? MAX_BATCH : 1);
      const request = requests.length > 1 ? { batch: { requests } } : requests[0];
      this.call.write(WatchRequest.fromPartial({ ...request, shared: true }));
    }
  }

  private receive(response: WatchResponse): void {
    if (!this.isOpen) return;
    if (!this.first && !this.owner.accepts(response)) {
      this.leave(this.unavailable("belongs to another cluster"));
      return;
    }
    this.first ??= { ...response, updates: [], reports: [] };
    for (const update of response.updates) {
      const feed = this.feeds.get(update.watchId);
      if (feed) this.passOn(update, feed);
      for (const id of update.alsoWatchIds) this.feeds.get(id)?.onChanges(update.changes!);
    }
    for (const { progressIntervalMs, progress, exceptWatchIds } of response.reports) {
      const behind = new Set(exceptWatchIds);
      for (const feed of this.begun.get(progressIntervalMs) ?? []) {
        if (!behind.has(feed.id)) feed.onProgress(progress!);
      }
    }
    if (this.isOpen) this.restartTimer();
  }

  private passOn({ changes, progress, begun, paused, ended }: WatchUpdate, feed: Feed): void {
    if (changes) feed.onChanges(changes);
    else if (progress) feed.onProgress(progress);
    else if (paused) feed.onPaused();
    else if (begun) {
      const ms = feed.begin.progressIntervalMs;
      this.begun.set(ms, (this.begun.get(ms) ?? new Set<Feed>()).add(feed));
      this.hasRefused = false;
      this.settle(feed);
      feed.onBegun(begun, this.first!.clusterId);
    } else if (ended) {
      const error = new KvorumError(errorOfReply(ended));
      this.owner.onFailure(this, error);
      this.detach(feed);
      this.hasRefused ||= isPassing(error);
      if (isPassing(error)) this.owner.retry([feed], this.route, error);
      else feed.fail(error);
    }
  }

  /** Records that the watch is no longer beginning. */
  private settle(feed: Feed): void {
    this.beginning.delete(feed);
    if (this.awaited?.feeds.delete(feed) && !this.awaited.feeds.size) this.awaited.resolve();
  }

  private detach(feed: Feed): void {
    const ms = feed.begin.progressIntervalMs;
    feed.stream = undefined;
    this.feeds.delete(feed.id);
    this.settle(feed);
    if (this.begun.get(ms)?.delete(feed) && !this.begun.get(ms)!.size) this.begun.delete(ms);
    if (!this.feeds.size) this.close();
  }

  /** Ends the stream after a failure. Its watches go to another node, if that can help. */
  private leave(error: KvorumError): void {
    if (!this.isOpen) return;
    const feeds = [...this.feeds.values()];
    this.owner.onFailure(this, error);
    this.close();
    for (const feed of feeds) this.detach(feed);
    const mayHaveNewToken = error.reason === "UNAUTHENTICATED" && this.first;
    if (isPassing(error) || mayHaveNewToken) this.owner.retry(feeds, this.route, error);
    else for (const feed of feeds) feed.fail(error);
  }

  private close(): void {
    if (!this.isOpen) return;
    this.isOpen = false;
    clearTimeout(this.timer);
    this.call.cancel();
    this.owner.onClose(this);
  }

  private restartTimer(): void {
    const { beginning, begun, owner } = this;
    const ms = beginning.size ? owner.beginMs : SILENT_INTERVALS * Math.min(...begun.keys());
    clearTimeout(this.timer);
    this.silentAt = performance.now() + ms;
    // The stream keeps the program running, so the timer need not.
    this.timer = setTimeout(() => this.leave(this.unavailable("is silent")), ms).unref();
  }

  private unavailable(problem: string): KvorumError {
    const message = `the node at ${this.route.address} ${problem}`;
    return new KvorumError(serviceError(status.UNAVAILABLE, message));
  }
}

function isPassing({ retryMs, reason }: KvorumError): boolean {
  return retryMs !== undefined || PASSING.includes(reason);
}
