// Returns the entries of a stream, and keeps its position.
//
// A caller only waits for the step that fetches the next record. The step continues if the caller
// leaves, and its result waits for the next call.
import { CALL, nonNegative, type OptionsOf, options } from "../../base/arguments.js";
import { clientError, hasReason } from "../../base/errors.js";
import { following } from "../../base/signals.js";
import { clearTimeout, MAX_TIMER_MS, setTimeout } from "../../base/timers.js";
import type { Kvorum } from "../../calls/client.js";
import { type EntryType, type StreamEntry, streamEntry } from "./entries.js";
import type { StreamKeys } from "./keys.js";
import { type Cursor, follow } from "./records.js";

const RECEIVE = options({
  /** How long to wait for an entry. The default is no limit. */
  timeoutMs: nonNegative,
  /** Ends this wait with an error, but not the reader. */
  signal: CALL.fields.signal,
});

/** No entry can follow an error with one of these reasons. */
const FINAL = ["STREAM_ENDED", "STREAM_FAILED", "STREAM_GAP", "STREAM_NOT_FOUND"];

/**
 * Returns the stored entries of a stream, and then each new one. After a timeout or an outage, the
 * next call continues with the next entry. Leaving a loop closes the reader.
 */
export class StreamReader<T = unknown>
  implements AsyncIterableIterator<StreamEntry<T>, void>, AsyncDisposable, Disposable
{
  private readonly closed = new AbortController();
  private readonly waiters = new Set<() => void>();
  /** Aborts with `close`, or with the signal of `read`. */
  private stop?: AbortController;
  private records?: ReturnType<typeof follow>;
  private isFetching = false;
  private hasBegun = false;
  private entry?: StreamEntry<T>;
  private failure?: { error: unknown; isFinal: boolean };

  /** Only for `Stream`. */
  constructor(
    private readonly kv: Kvorum,
    private readonly keys: StreamKeys,
    private readonly cursor: Cursor,
    private readonly type: EntryType,
    private readonly signal?: AbortSignal,
  ) {}

  /** With `fromEnd`, the reader gets all entries from now on. The first wait also begins it. */
  async begin(): Promise<this> {
    while (!this.hasBegun) {
      this.throwFailure();
      await this.fetched();
    }
    return this;
  }

  /**
   * Returns the next entry, or undefined if none arrives within `timeoutMs`. After the last entry
   * of a complete stream, it throws an error with the reason STREAM_ENDED.
   */
  async receive(given?: OptionsOf<typeof RECEIVE>): Promise<StreamEntry<T> | undefined> {
    const { timeoutMs = Infinity, signal } = RECEIVE(given);
    let [isLate, timer]: [boolean, NodeJS.Timeout?] = [false];
    const wake = () => this.wakeAll();
    try {
      for (signal?.addEventListener("abort", wake); ; await this.fetched()) {
        if (signal?.aborted) throw following(signal).signal.reason;
        if (this.closed.signal.aborted) throw clientError("CLOSED", "this reader is closed");
        if (this.signal?.aborted) throw following(this.signal).signal.reason;
        const { entry } = this;
        this.entry = undefined;
        if (entry) return entry;
        this.throwFailure();
        if (isLate) return undefined;
        if (timeoutMs > MAX_TIMER_MS) continue;
        timer ??= setTimeout(() => {
          isLate = true;
          wake();
        }, timeoutMs);
      }
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
    }
  }

  /** For loops. Use `receive` for a timeout: a call of `next` that loses a race takes an entry. */
  async next(): Promise<IteratorResult<StreamEntry<T>, void>> {
    try {
      return { done: false, value: (await this.receive())! };
    } catch (error) {
      if (!this.closed.signal.aborted && !hasReason(error, "STREAM_ENDED")) throw error;
      return { done: true, value: undefined };
    }
  }

  async return(): Promise<IteratorResult<StreamEntry<T>, void>> {
    this.close();
    return { done: true, value: undefined };
  }

  /** `Readable.from` calls this when its destination fails. */
  async throw(error: unknown): Promise<IteratorResult<StreamEntry<T>, void>> {
    this.close();
    throw error;
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  /** Ends the reader and its watch. Its loop ends without an error. */
  close(): void {
    this.closed.abort();
    this.wakeAll();
  }

  /** Closes the reader at the end of a block with `using`. */
  [Symbol.dispose](): void {
    this.close();
  }

  /** Closes the reader at the end of a block with `await using`. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  private throwFailure(): void {
    const { failure } = this;
    if (!failure) return;
    if (!failure.isFinal) this.failure = undefined;
    throw failure.error;
  }

  /** Waits until the next step has ended, or until a caller must stop waiting. */
  private fetched(): Promise<void> {
    if (!this.isFetching) void this.fetch();
    return new Promise((resolve) => this.waiters.add(resolve));
  }

  private wakeAll(): void {
    for (const wake of this.waiters) wake();
    this.waiters.clear();
  }

  private async fetch(): Promise<void> {
    this.isFetching = true;
    const { signal } = (this.stop ??= following(this.closed.signal, this.signal));
    try {
      const { value } = await (this.records ??= follow(
        this.kv,
        this.keys,
        this.cursor,
        signal,
      )).next();
      this.hasBegun = true;
      if (value) this.entry = streamEntry(...value, this.type);
    } catch (error) {
      const isFinal = signal.aborted || FINAL.some((reason) => hasReason(error, reason));
      if (!hasReason(error, "COMPACTED")) this.failure = { error, isFinal };
      this.stop.abort();
      this.records = this.stop = undefined;
    }
    this.isFetching = false;
    this.wakeAll();
  }
}
