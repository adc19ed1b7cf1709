// Watches: every change of some keys, in order and without gaps. feeds.ts has their streams.
import { boolean, CALL, choice, defined, type OptionsOf, options } from "./arguments.js";
import { positive, revisionOf, text } from "./arguments.js";
import { outsideTransaction } from "./transaction-guard.js";
import type { Kvorum } from "./client.js";
import { entryOf, fromUtf8, serializable, utf8 } from "./encoding.js";
import { clientError } from "./errors.js";
import type { Feeds } from "./feeds.js";
import { BeginWatch, type Changes, Change_Kind } from "./generated/kvorumpb/v1/watch.js";
import { keyOfPrefix, partitionOf } from "./partitions.js";
import { following } from "./signals.js";
import { performance } from "./timers.js";

const WATCH = options({
  /** Give either one key, or the prefix of the keys. The prefix "" selects all keys. */
  key: defined(text),
  prefix: defined(text),
  /** Reports the changes after this revision, or its text. The default is the newest revision. */
  since: revisionOf,
  /** How values are read. The default is "json". */
  type: choice("json", "text", "bytes"),
  /** With false, only deletions and expiries are reported. */
  puts: boolean,
  /** How often a node confirms that nothing has changed. The default is 5 seconds. */
  progressIntervalMs: positive,
  /** The loop throws when this signal aborts. */
  signal: CALL.fields.signal,
});
export type WatchOptions = OptionsOf<typeof WATCH>;

/** The kind is "expire" if the TTL or the lease of a record has run out. */
export type KeyChange<T> = { key: string; revision: bigint } & (
  | { kind: "put"; value: T }
  | { kind: "delete" | "expire"; value?: undefined }
);
export type Revision<T> = { revision: bigint; changes: KeyChange<T>[] };

/**
 * Reports each change once, also if nodes fail. A loop throws an error with the reason COMPACTED
 * if its next change has left the history. The watch ends with its loop.
 */
export class Watch<T = unknown> implements AsyncIterable<KeyChange<T>> {
  /** The last revision that was reported completely. Pass it as `since` to continue there. */
  revision?: bigint;
  private readonly options: WatchOptions;
  private readonly closed = new AbortController();
  private stop?: AbortController;
  private feed?: Promise<AsyncGenerator<Changes>>;
  private hasLoop = false;

  constructor(
    private readonly kv: Kvorum,
    private readonly feeds: Feeds,
    given: WatchOptions,
  ) {
    this.options = WATCH(given);
    const { key, prefix, since } = this.options;
    if ((key === undefined) === (prefix === undefined)) {
      throw new TypeError("a watch needs either a key or a prefix");
    }
    if (since !== undefined) this.revision = BigInt(since);
  }

  /** Waits until the watch has begun, so that it reports all later writes. A loop does this too. */
  async begin(): Promise<this> {
    await (this.feed ??= outsideTransaction(() => this.open()));
    return this;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<KeyChange<T>, void> {
    for await (const { revision, changes } of this.read()) {
      if (!changes.length) this.revision = revision;
      for (const change of changes) {
        if (this.closed.signal.aborted) return;
        if (change === changes.at(-1)) this.revision = revision;
        yield change;
      }
    }
  }

  /** Yields the changes of each commit together. With `progress`, it also yields empty lists. */
  async *revisions(given?: OptionsOf<typeof REVISIONS>): AsyncGenerator<Revision<T>, void> {
    const { progress } = REVISIONS(given);
    for await (const next of this.read()) {
      this.revision = next.revision;
      if (progress || next.changes.length) yield next;
    }
  }

  /** Ends the watch. Its loop ends without an error. */
  close(): void {
    this.closed.abort();
  }

  private async open(): Promise<AsyncGenerator<Changes>> {
    const { key, prefix, puts = true, progressIntervalMs = 5_000 } = this.options;
    this.stop = following(this.closed.signal, this.kv.closing, this.options.signal);
    const { signal } = this.stop;
    const selection = key === undefined ? { prefix: utf8(prefix!) } : { key: utf8(key) };
    try {
      const [kv, deadline] = [this.kv.within({ signal }), performance.now() + this.kv.timeoutMs];
      await kv.ready();
      const { partitions } = kv.space;
      const one = selection.key ?? keyOfPrefix(selection.prefix);
      const partition = partitions > 1 ? partitionOf(one, partitions) : 0;
      if (partition === undefined) {
        throw clientError("CROSS_PARTITION", "watch one key, or a prefix with a hash tag");
      }
      // The user may be allowed to read only the watched keys.
      const covered = selection.key ?? utf8(prefix || "\0");
      const newest = async () => (await kv.read({ key: covered })).revision;
      // The node of the watch may lag, and would report writes that were acknowledged before.
      const afterRevision = (this.revision ??= await newest());
      const fields = { watchId: 1n, ...selection, noPuts: !puts, progressIntervalMs };
      const begin = { ...BeginWatch.create(fields), afterRevision };
      const request = { begin, group: kv.space.reference(partition) };
      const feed = this.feeds.follow(request, newest, deadline, signal);
      await feed.next();
      return feed;
    } catch (error) {
      const thrown = signal.aborted ? signal.reason : error;
      this.stop.abort();
      return this.kv.space.rethrow(thrown);
    }
  }

  private async *read(): AsyncGenerator<Revision<T>, void> {
    if (this.hasLoop) throw new TypeError("a watch has one loop: continue with a new watch");
    this.hasLoop = true;
    try {
      await this.begin();
      for await (const changes of await this.feed!) yield this.decode(changes);
    } catch (error) {
      if (!this.closed.signal.aborted) this.kv.space.rethrow(error);
    } finally {
      this.stop?.abort();
    }
  }

  private decode({ revision, changes }: Changes): Revision<T> {
    const { type = "json" } = this.options;
    const decoded = changes.map(({ kind, key: bytes, record }): KeyChange<T> => {
      const key = fromUtf8(bytes);
      if (!record)
        return { kind: kind === Change_Kind.EXPIRE ? "expire" : "delete", key, revision };
      const { value } = type === "json" ? entryOf({ ...record, key: bytes }) : record;
      const read = type === "text" ? fromUtf8(record.value) : value;
      return { kind: "put", key, value: read as T, revision };
    });
    return serializable({ revision, changes: decoded.map(serializable) });
  }
}

const REVISIONS = options({ progress: boolean });
