// Watches: every change of some keys, in order and without gaps. feeds.ts has their streams.
import { boolean, CALL, choice, defined, type OptionsOf, options } from "../base/arguments.js";
import { positive, revisionOf, text } from "../base/arguments.js";
import { outsideTransaction } from "../base/transaction-guard.js";
import type { Store } from "./store.js";
import { entryOf, fromUtf8, serializable, utf8 } from "../base/encoding.js";
import { clientError } from "../base/errors.js";
import type { Feed } from "../transport/watches/feed.js";
import type { Feeds } from "../transport/watches/feeds.js";
import {
  BeginWatch,
  type Change,
  type Changes,
  Change_Kind,
} from "../generated/kvorumpb/v1/watch.js";
import { keyOfPrefix, partitionOf } from "../base/partitions.js";
import { following } from "../base/signals.js";
import { performance } from "../base/timers.js";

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

/** Ends the watches that have begun, and to which the program no longer refers. */
const dropped = new FinalizationRegistry((stop: AbortController) => stop.abort());

/**
 * Reports each change once, also if nodes fail. A loop throws an error with the reason COMPACTED
 * if its next change has left the history. If a value cannot be read, the loop throws at the end of
 * that commit, and `revision` is after it. The watch ends with its loop.
 */
export class Watch<T = unknown>
  implements AsyncIterable<KeyChange<T>>, AsyncDisposable, Disposable
{
  /** The last revision that was reported completely. Pass it as `since` to continue there. */
  revision?: bigint;
  /** Only for patterns: the time of the commit that the loop is reporting. */
  logTimeMs = 0n;
  private readonly options: WatchOptions;
  private readonly closed = new AbortController();
  private stop?: AbortController;
  private feed?: Promise<Feed>;
  private hasLoop = false;

  constructor(
    private readonly kv: Store,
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

  [Symbol.asyncIterator](): AsyncGenerator<KeyChange<T>, void> {
    return this.closedBy(this.eachChange());
  }

  /** Yields the changes of each commit together. With `progress`, it also yields empty lists. */
  revisions(given?: OptionsOf<typeof REVISIONS>): AsyncGenerator<Revision<T>, void> {
    return this.closedBy(this.eachRevision(given));
  }

  /** Ends the watch. Its loop ends without an error. */
  close(): void {
    this.closed.abort();
  }

  /** Closes the watch at the end of a block with `using`. */
  [Symbol.dispose](): void {
    this.close();
  }

  /** Closes the watch at the end of a block with `await using`. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  /** A generator queues `return` and `throw` behind a `next` that waits for a change. */
  private closedBy<R>(loop: AsyncGenerator<R, void>): AsyncGenerator<R, void> {
    const [finish, fail] = [loop.return.bind(loop), loop.throw.bind(loop)];
    loop.return = (value) => {
      this.close();
      return finish(value);
    };
    loop.throw = (error) => {
      this.close();
      return fail(error);
    };
    return loop;
  }

  private async *eachChange(): AsyncGenerator<KeyChange<T>, void> {
    for await (const { revision, changes, errors } of this.read()) {
      for (const change of changes) {
        if (this.closed.signal.aborted) return;
        if (change === changes.at(-1) && !errors.length) this.revision = revision;
        yield change;
      }
      this.revision = revision;
      throwAll(errors);
    }
  }

  private async *eachRevision(given?: object): AsyncGenerator<Revision<T>, void> {
    const { progress } = REVISIONS(given);
    for await (const { revision, changes, errors } of this.read()) {
      this.revision = revision;
      throwAll(errors);
      if (progress || changes.length) yield serializable({ revision, changes });
    }
  }

  private async open(): Promise<Feed> {
    const { key, prefix, puts = true, progressIntervalMs = 5_000 } = this.options;
    this.stop = following(this.closed.signal, this.kv.closing, this.options.signal);
    const { signal } = this.stop;
    dropped.register(this, this.stop);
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
      const isConfirmed = this.revision === undefined;
      const afterRevision = (this.revision ??= await newest());
      const fields = { ...selection, noPuts: !puts, progressIntervalMs };
      const begin = { ...BeginWatch.create(fields), afterRevision };
      const request = { begin, group: kv.space.reference(partition), newest, isConfirmed };
      return await this.feeds.open(request, deadline, signal);
    } catch (error) {
      const thrown = signal.aborted ? signal.reason : error;
      this.stop.abort();
      return this.kv.space.rethrow(thrown);
    }
  }

  private async *read(): AsyncGenerator<Decoded<T>, void> {
    if (this.hasLoop) throw new TypeError("a watch has one loop: continue with a new watch");
    this.hasLoop = true;
    try {
      await this.begin();
      for (const feed = await this.feed!; ;) yield this.decodeAll(await feed.next());
    } catch (error) {
      if (!this.closed.signal.aborted) this.kv.space.rethrow(error);
    } finally {
      this.stop?.abort();
    }
  }

  private decodeAll({ revision, logTimeMs, changes }: Changes): Decoded<T> {
    this.logTimeMs = logTimeMs;
    const decoded: Decoded<T> = { revision, changes: [], errors: [] };
    for (const change of changes) {
      try {
        decoded.changes.push(serializable(this.decode(change, revision)));
      } catch (error) {
        decoded.errors.push(error);
      }
    }
    return decoded;
  }

  private decode({ kind, key: bytes, record }: Change, revision: bigint): KeyChange<T> {
    const [key, { type = "json" }] = [fromUtf8(bytes), this.options];
    if (!record) return { kind: kind === Change_Kind.EXPIRE ? "expire" : "delete", key, revision };
    let value: unknown;
    if (type === "json") value = entryOf({ ...record, key: bytes }).value;
    // Several watches can have the same record, and a reader may change its bytes.
    else value = type === "text" ? fromUtf8(record.value) : Buffer.from(record.value);
    return { kind: "put", key, value: value as T, revision };
  }
}

/** A commit, with an error in place of each change that cannot be read. */
type Decoded<T> = Revision<T> & { errors: unknown[] };

const REVISIONS = options({ progress: boolean });

function throwAll(errors: unknown[]): void {
  if (errors.length === 1) throw errors[0];
  if (errors.length) throw new AggregateError(errors, `${errors[0]}, and further values`);
}
