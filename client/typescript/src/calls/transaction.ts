// `kv.transaction()`: read, compute and write without locks. proto/patterns.md has the rules.
//
// All reads of an attempt see the revision of the first one, at one time. The commit has a check for
// each key and range that was read. If one does not hold, the body runs again.
import { expecting, type OptionsOf, options, required, text } from "../base/arguments.js";
import { outsideTransaction, runBody } from "../base/transaction-guard.js";
import { Change, conflict } from "./change.js";
import type { Store } from "./store.js";
import {
  decode,
  entryOf,
  PAGING,
  type Page,
  paging,
  prefixRange,
  utf8,
  type ValueType,
  valueType,
} from "../base/encoding.js";
import { clientError, hasReason, KvorumError } from "../base/errors.js";
import {
  type DeepPartial,
  type KeyRange,
  type Operation,
  Record as StoredRecord,
} from "../generated/kvorumpb/v1/command.js";
import type { ListRequest } from "../generated/kvorumpb/v1/kv.js";
import { keyOfRange, partitionOf, textOf } from "../base/partitions.js";
import { fill, Instant, type Request } from "./whole-list.js";

const GET = options({ type: valueType });
const LIST = options({
  prefix: required(text),
  limit: PAGING.fields.limit,
  cursor: PAGING.fields.cursor,
});

export const DEFAULT_ATTEMPTS = 32;
const FIRST_PAUSE_MS = 4;
const MAX_PAUSE_MS = 250;

type Times = { revision: bigint; logTimeMs: bigint; nowMs: bigint };

/** One attempt. Its reads also see its own writes. A later write of a key replaces an earlier one. */
export class Transaction extends Change {
  private readonly records = new Map<string, Promise<StoredRecord | undefined>>();
  private first?: Promise<Times>;
  private partition?: number;
  /** Set by the first read. */
  private instant!: Instant;
  /** Set if the revision of the reads has left the history. */
  private lost?: KvorumError;

  /** Runs the body once. Returns its result, or the conflict. */
  static async attempt<T>(kv: Store, body: (txn: Transaction) => T | Promise<T>) {
    const txn = new Transaction(kv);
    let value: T;
    try {
      const running = runBody(kv.space, () => body(txn));
      value = await (kv.limits?.untilAborted(running) ?? running);
    } catch (error) {
      if (txn.lost) return txn.lost;
      throw error;
    } finally {
      txn.isOpen = false;
    }
    if (txn.lost || !txn.writes.size) return txn.lost ?? { value };
    const result = await txn.send(kv);
    return result.succeeded ? { value } : txn.conflict(result);
  }

  /** Returns the whole record. One that this transaction has put has the revision 0n. */
  get(key: Buffer): Promise<StoredRecord | undefined>;
  get(key: string, options: { type: "text" }): Promise<string | undefined>;
  /** Returns the value, or undefined. If the key changes before the commit, the body runs again. */
  get<T = unknown>(key: string, options?: { type?: ValueType }): Promise<T | undefined>;
  async get(name: string | Buffer, given?: { type?: ValueType }): Promise<unknown> {
    const { type } = GET(given);
    if (!Buffer.isBuffer(name)) return decode(await this.get(utf8(name)), type);
    this.checkOpen();
    const [key, id] = [name, textOf(name)];
    const written = this.writes.get(id)?.operation;
    if (written?.put || written?.delete)
      return written.put && StoredRecord.fromPartial(written.put as StoredRecord);
    if (written) throw new TypeError(`"${key}" cannot be read after add: read it before`);
    const read = async () => {
      const { record } = await this.ask(key, key, (revision) => this.kv.read({ key, revision }));
      const found = record && this.instant.shows(record) ? record : undefined;
      this.checks.push({ key, revision: found?.revision ?? 0n });
      return found;
    };
    if (!this.records.has(id)) this.records.set(id, read());
    return this.records.get(id);
  }

  /** Like `kv.list`. If a key in the range of the result changes, or is added, the body runs again. */
  async list<T = unknown>(given: OptionsOf<typeof LIST>): Promise<Page<T>> {
    const { page, isWhole } = paging(LIST(given));
    const range: KeyRange = prefixRange(given.prefix);
    this.checkOpen();
    for (const key of this.writes.keys()) {
      if (typeof key !== "string" || !key.startsWith(textOf(range.start))) continue;
      throw new TypeError(`the transaction has written a key with "${given.prefix}": list before`);
    }
    const request = { range, ...page };
    const read = (one: Request) =>
      this.ask(range.start, keyOfRange(range), (revision) =>
        this.kv.list({ ...one, revision } as ListRequest),
      );
    const found = await read(request);
    found.records = found.records.filter((one) => this.instant.shows(one));
    await fill(read, isWhole ? { ...request, pageSize: Infinity } : request, found, this.instant);
    const { records, nextPageToken: cursor } = found;
    const last = cursor && records.at(-1)?.key;
    const end = last ? Buffer.concat([last, Buffer.of(0)]) : range.end;
    this.checks.push({ range: { ...range, end }, unchangedSince: (await this.first!).revision });
    return { entries: records.map(entryOf<T>), cursor };
  }

  protected mayReplace(later: DeepPartial<Operation>): boolean {
    return !later.add;
  }

  /** Reads at the revision of the first read. `inPartition` is a key that selects the partition. */
  private async ask<T extends Times>(
    key: Buffer,
    inPartition: Buffer | undefined,
    read: (revision: bigint) => Promise<T>,
  ): Promise<T> {
    const { partitions } = this.kv.space;
    const partition = partitions > 1 ? partitionOf(inPartition, partitions) : 0;
    if (partition === undefined || partition !== (this.partition ??= partition)) {
      const message = `a transaction reads one partition: give "${key}" and its other keys one hash tag`;
      throw clientError("CROSS_PARTITION", message);
    }
    if (!this.first) {
      const first = outsideTransaction(() => read(0n)).then((response) => {
        this.instant = new Instant(response);
        return response;
      });
      this.first = first;
      return first;
    }
    const { revision } = await this.first;
    // The store was empty. In a request, the revision 0 means the newest one.
    if (!revision) return { record: undefined, records: [], nextPageToken: "" } as unknown as T;
    const response = await outsideTransaction(() => read(revision)).catch((error) => {
      throw hasReason(error, "COMPACTED") ? (this.lost = conflict(`${key}`)) : error;
    });
    this.instant.confirm(response);
    return response;
  }
}

export const checkTransaction = expecting<Transaction>(
  "txn of kv.transaction()",
  (one) => one?.list && one.include,
);

/** Repeats an attempt that returns a conflict, with random pauses. `kv` has the time for all. */
export async function untilCommitted<T>(
  kv: Store,
  attempts: number,
  attempt: () => Promise<{ value: T } | KvorumError>,
): Promise<T> {
  for (let count = 1; ; count++) {
    const outcome = await attempt();
    if (!(outcome instanceof KvorumError)) return outcome.value;
    const ms = Math.random() * Math.min(MAX_PAUSE_MS, FIRST_PAUSE_MS * 2 ** (count - 1));
    outcome.message += ` (attempt ${count} of ${attempts})`;
    if (count >= attempts || ms >= kv.limits!.leftMs) throw outcome;
    await kv.pause(ms);
  }
}
