// Appends the entries of a stream in batches, and ends it.
//
// Only one commit is under way at a time, and none follows a failed one. The stored entries are
// therefore always a beginning of those that the program has appended.
import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import type { Kvorum } from "../../calls/client.js";
import { toJson } from "../../base/encoding.js";
import { clientError, hasReason, type KvorumError } from "../../base/errors.js";
import {
  AppendOperation_Status as Status,
  type DeepPartial,
  type Operation,
  type Record as StoredRecord,
} from "../../generated/kvorumpb/v1/command.js";
import { performance } from "../../base/timers.js";
import { Lease } from "../shared/lease.js";
import { type StreamKeys, stateOf } from "./keys.js";
import { readState } from "./records.js";

/** `append` waits while this much is not sent yet. */
const BATCH_ENTRIES = 1_000;
const BATCH_BYTES = 1 << 20;
/** The metadata of the state while all entries are from the writer. */
const ONLY_OF_WRITER = "writer";

type Source<T> = {
  encode(value: T): Buffer;
  appending(values: Buffer[]): { prefix: Buffer; values: Buffer[]; maxLength: bigint };
};

export class StreamWriter<T = unknown> implements AsyncDisposable {
  private readonly lease: Lease;
  private readonly batchLength: number;
  /** The batches that are not sent yet. Only the last one has room. */
  private readonly unsent: { values: Buffer[]; bytes: number; sent: PromiseWithResolvers<void> }[] =
    [];
  private sending?: Promise<void>;
  private closing?: Promise<void>;
  private failure?: { error: unknown };

  private constructor(
    private readonly kv: Kvorum,
    private readonly keys: StreamKeys,
    private readonly source: Source<T>,
    private readonly leaseMs: number,
  ) {
    const owner = { owner: `${hostname()}:${process.pid}`, token: randomBytes(8).toString("hex") };
    this.lease = new Lease(kv, keys.owner, toJson(owner), leaseMs);
    // A larger batch would make the stream longer than `maxLength`.
    const maxLength = Number(source.appending([]).maxLength);
    this.batchLength = Math.min(maxLength || BATCH_ENTRIES, BATCH_ENTRIES);
  }

  /** Only for `Stream`. */
  static async begin<T>(kv: Kvorum, keys: StreamKeys, source: Source<T>, leaseMs: number) {
    const writer = new StreamWriter(kv, keys, source, leaseMs);
    const { lease } = writer;
    const letClose = kv.space.connection.delayClose();
    try {
      lease.adopt(await writer.becomeOwner());
    } catch (error) {
      letClose();
      throw error;
    }
    // Without the release, readers would wait for the end of the lease after `kv.close()`.
    const leave = () => (kv.closing.aborted ? void lease.release().finally(letClose) : letClose());
    if (lease.signal.aborted) leave();
    else lease.signal.addEventListener("abort", leave);
    return writer;
  }

  /**
   * Adds an entry, which is sent at once, or together with others after the current commit. This
   * waits only while 1,000 entries or 1 MiB are not sent yet. It throws if a commit has failed.
   */
  async append(value: T): Promise<void> {
    if (this.closing) throw new TypeError("this writer has ended");
    this.check();
    const data = this.source.encode(value);
    let batch = this.unsent.at(-1);
    if (!batch || this.isFull(batch)) {
      batch = { values: [], bytes: 0, sent: Promise.withResolvers() };
      this.unsent.push(batch);
    }
    batch.values.push(data);
    batch.bytes += data.length;
    this.sending ??= this.send();
    if (this.isFull(batch)) await batch.sent.promise;
  }

  /** Stores all entries, and ends the stream, so that its readers finish. */
  async end(): Promise<void> {
    await (this.closing ??= this.close(true));
    this.check();
  }

  /** Stores all entries. Readers then get STREAM_FAILED, unless the stream has ended. */
  abort(): Promise<void> {
    return (this.closing ??= this.close(false));
  }

  /** The same as `abort`, because this method cannot know whether the block has thrown. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.abort();
  }

  /** Returns the time at which it has sent the record of the owner. */
  private async becomeOwner(): Promise<number> {
    const { kv, keys, lease } = this;
    const append = { ...this.source.appending([]), status: Status.WRITING };
    const operations = [{ append }, { put: { ...lease.check, ttlMs: BigInt(this.leaseMs) } }];
    const checks = [{ key: keys.owner, exists: false }];
    for (;;) {
      const sentAt = performance.now();
      try {
        if ((await kv.txn({ checks, operations })).succeeded) return sentAt;
        throw clientError("CONFLICT", `${keys.shown} has a writer already`);
      } catch (error) {
        if ((error as KvorumError).mayBeApplied) {
          lease.adopt(sentAt);
          await lease.release();
          throw error;
        }
        if (!hasReason(error, "STREAM_ENDED")) throw error;
        const { state, status } = await readState(kv, keys);
        if (status === "ended") throw error;
        if (status !== "failed") continue;
        if (`${state!.metadata}` !== ONLY_OF_WRITER) {
          const why = "has failed, and a new beginning could delete entries of `append`";
          const advice = "delete the stream first, or give each writer its own stream";
          (error as KvorumError).message = `the writer of ${keys.shown} ${why}: ${advice}`;
          throw error;
        }
        await this.replace(state!);
      }
    }
  }

  /** Replaces a failed stream by an empty one, unless another writer was faster. */
  private async replace(failed: StoredRecord): Promise<void> {
    const { kv, keys } = this;
    const checks = [{ key: keys.state, revision: failed.revision }];
    const start = keys.entry(stateOf(failed).first);
    const operations = [
      // A deletion skips an expired owner that is still stored. The put reports its expiry.
      { put: { key: keys.owner } },
      { deleteRange: { range: { start, end: Buffer.concat([keys.state, Buffer.of(0)]) } } },
      { append: this.source.appending([]) },
    ];
    try {
      await kv.txn({ checks, operations });
    } catch (error) {
      if (!hasReason(error, "RANGE_TOO_LARGE")) throw error;
      const range = { start, end: Buffer.concat([keys.prefix, Buffer.from("1")]) };
      const part = { checks, operations: [{ deleteRange: { range, limit: BATCH_ENTRIES } }] };
      while ((await kv.txn(part)).results[0]?.deleteRange?.more);
    }
  }

  private isFull({ values, bytes }: { values: Buffer[]; bytes: number }): boolean {
    return values.length >= this.batchLength || bytes >= BATCH_BYTES;
  }

  private check(): void {
    if (this.failure) throw this.failure.error;
  }

  private async send(): Promise<void> {
    for (let batch; (batch = this.unsent.shift());) {
      batch.sent.resolve();
      const append = { ...this.source.appending(batch.values), status: Status.WRITING };
      await this.commit([{ append }]);
    }
    this.sending = undefined;
  }

  private async close(isComplete: boolean): Promise<void> {
    await this.sending;
    if (isComplete) {
      const append = { ...this.source.appending([]), status: Status.ENDED };
      await this.commit([{ append }, { delete: { key: this.keys.owner } }], true);
      if (!this.failure) return this.lease.forget();
    }
    this.failure ??= { error: clientError("STREAM_FAILED", "this writer was aborted") };
    await this.lease.release();
  }

  /** A commit may take as long as the lease, because nobody can repeat it afterwards. */
  private async commit(operations: DeepPartial<Operation>[], useHeadroom = false): Promise<void> {
    if (this.failure) return;
    const checks = [this.lease.check, { key: this.keys.state, exists: true }];
    try {
      const options = { timeoutMs: this.leaseMs, useHeadroom };
      if ((await this.kv.txn({ checks, operations }, options)).succeeded) return;
      const why = "has expired or was deleted, or its writer could not renew its lease";
      throw clientError("STREAM_FAILED", `${this.keys.shown} ${why}`);
    } catch (error) {
      this.failure = { error };
    }
  }
}
