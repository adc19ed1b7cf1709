// Streams: entries in one order, which any process can append, read and follow.
// proto/patterns.md has the keys and the steps.
import {
  boolean,
  CALL,
  type CallOptions,
  callable,
  expecting,
  type OptionsOf,
  options,
  positive,
  type Rest,
} from "../../base/arguments.js";
import { type Change, include } from "../../calls/change.js";
import { checkClient, type Kvorum } from "../../calls/client.js";
import { encode, MAX_PAGE_RECORDS, prefixRange, toJson, valueType } from "../../base/encoding.js";
import { hasReason } from "../../base/errors.js";
import { type StreamEntry, streamEntry } from "./entries.js";
import { idOf, StreamKeys, stateOf } from "./keys.js";
import { StreamReader } from "./reader.js";
import { newest, readState } from "./records.js";
import { StreamWriter } from "./writer.js";

const OPTIONS = options({
  /** The whole stream expires this long after its last append. An append without it removes the expiry. */
  ttlMs: positive,
  /** An append deletes the oldest entries beyond this number. */
  maxLength: positive,
  type: valueType,
});
const READ = options({
  /** The ID of the last entry that the caller has. Without it, reading begins with the oldest. */
  after: expecting<string | null>("text", (id) => id === null || typeof id === "string"),
  /** Without `after`, leaves out the entries that exist when the reader begins. */
  fromEnd: boolean,
  /** Throws with the reason STREAM_NOT_FOUND if the stream does not exist, instead of waiting. */
  mustExist: boolean,
  /** The reader throws from the moment at which this signal aborts. */
  signal: CALL.fields.signal,
});
const WRITER = options({
  /** After this time, readers learn that the writer has died. The default is 30 seconds. */
  leaseMs: positive,
});

export type StreamInfo = {
  /** The number of stored entries. */
  length: number;
  /** The number of all entries, including the trimmed ones. */
  appended: number;
  /** A stream is "open" until it gets a writer. */
  status: "open" | "writing" | "ended" | "failed";
  updatedAt: Date;
  expiresAt?: Date;
};

/** All readers get the same entries in the same order, each one once. Appends never conflict. */
export class Stream<T = unknown> {
  private readonly keys: StreamKeys;
  private readonly options: OptionsOf<typeof OPTIONS>;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    given?: OptionsOf<typeof OPTIONS>,
  ) {
    checkClient(kv);
    this.keys = new StreamKeys(name);
    this.options = OPTIONS(given);
    kv.checkPattern("{stream}"); // One name for all streams, whose keys always have a hash tag.
  }

  /** Adds an entry, and returns its ID. After the end of a writer, the reason is STREAM_ENDED. */
  async append(value: T, ...rest: Rest<CallOptions>): Promise<string> {
    const operations = [{ append: this.appending([this.encode(value)]) }];
    const { revision, logTimeMs, results } = await this.kv.within(...rest).txn({ operations });
    return idOf({ revision, timeMs: logTimeMs, number: Number(results[0].append!.last) });
  }

  /** Creates the stream without entries, unless it exists. Readers with `mustExist` then wait. */
  async create(...rest: Rest<CallOptions>): Promise<void> {
    const checks = [{ key: this.keys.state, exists: false }];
    await this.kv.within(...rest).txn({ checks, operations: [{ append: this.appending([]) }] });
  }

  /** Appends with the commit of `kv.atomic()` or `kv.transaction()`. */
  appendTo(change: Change, value: T): void {
    include(change, this.kv, { operations: [{ append: this.appending([this.encode(value)]) }] });
  }

  /** Returns the newest entries, the oldest of them first. */
  async last(count: number, ...rest: Rest<CallOptions>): Promise<StreamEntry<T>[]> {
    if (positive(count) > MAX_PAGE_RECORDS)
      throw new RangeError(`last returns at most ${MAX_PAGE_RECORDS} entries`);
    const kv = this.kv.within(...rest);
    for (;;) {
      try {
        const records = await newest(kv, this.keys, count);
        return records.map(([record, number]) => streamEntry(record, number, this.options.type));
      } catch (error) {
        if (!hasReason(error, "COMPACTED")) throw error;
      }
    }
  }

  /**
   * Returns a reader of the stored entries, and then of each new one, until a writer ends the stream.
   * If entries after the ID are gone, the reason of the error is STREAM_GAP. If the writer has
   * failed, it is STREAM_FAILED, after the stored entries.
   */
  read(given?: OptionsOf<typeof READ>): StreamReader<T> {
    const { signal, ...cursor } = READ(given);
    return new StreamReader(this.kv, this.keys, cursor, this.options.type, signal);
  }

  /** Returns the length and the status of the stream, or undefined if it does not exist. */
  async info(...rest: Rest<CallOptions>): Promise<StreamInfo | undefined> {
    const { state, status } = await readState(this.kv.within(...rest), this.keys);
    if (!state) return undefined;
    const { first, last } = stateOf(state);
    const updatedAt = new Date(Number(state.updateTimeMs));
    const expiresAt = state.expireTimeMs ? new Date(Number(state.expireTimeMs)) : undefined;
    return { length: last - first + 1, appended: last, status, updatedAt, expiresAt };
  }

  /**
   * Calls `work` with a writer, and then ends the stream. If `work` throws, or the process dies,
   * readers get STREAM_FAILED after the stored entries. The next writer then begins the stream again.
   */
  async write<R>(work: (out: StreamWriter<T>) => R, given?: OptionsOf<typeof WRITER>) {
    callable(work);
    const out = await this.writer(given);
    try {
      const result = await work(out);
      await out.end();
      return result;
    } finally {
      await out.abort();
    }
  }

  /** Like `write`, for `await using`. The stream fails unless the program calls `end`. */
  async writer(given?: OptionsOf<typeof WRITER>): Promise<StreamWriter<T>> {
    const { leaseMs = 30_000 } = WRITER(given);
    const source = { encode: this.encode.bind(this), appending: this.appending.bind(this) };
    return StreamWriter.begin<T>(this.kv, this.keys, source, leaseMs);
  }

  /** Deletes the stream with all its entries. A later append begins a new stream. */
  async delete(...rest: Rest<CallOptions>): Promise<void> {
    const [kv, { prefix, state, owner }] = [this.kv.within(...rest), this.keys];
    try {
      await kv.txn({ operations: [{ deleteRange: { range: prefixRange(`${prefix}`) } }] });
    } catch (error) {
      if (!hasReason(error, "RANGE_TOO_LARGE")) throw error;
      // The store deletes an expired stream in parts. Until the next millisecond, it counts as
      // failed, so that no append extends its TTL.
      const record = await kv.get(state);
      const { first, last } = record ? stateOf(record) : { first: 1, last: 0 };
      const put = { key: state, value: toJson({ first, last, status: "writing" }), ttlMs: 1n };
      await kv.txn({ operations: [{ delete: { key: owner } }, { put }] }, { useHeadroom: true });
    }
  }

  private encode(value: T): Buffer {
    return encode(value, this.options.type);
  }

  private appending(values: Buffer[]) {
    const { ttlMs = 0, maxLength = 0 } = this.options;
    return { prefix: this.keys.prefix, values, ttlMs: BigInt(ttlMs), maxLength: BigInt(maxLength) };
  }
}
