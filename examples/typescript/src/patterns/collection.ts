// Records with secondary indexes. All programs that write must define the same indexes.
import { isDeepStrictEqual } from "node:util";
import type { Kvorum } from "../client.js";
import {
  below,
  checkName,
  escapePart,
  type Expiry,
  expiry,
  fromJson,
  prefixRange,
  toJson,
  unescapePart,
  utf8,
} from "../encoding.js";

type Part = string | number | bigint | boolean | Date;
/** An array stands for a tuple of Python. */
export type IndexValue = Part | Part[];

export interface Index<T> {
  /** The fields of Python's `Index`, or null if it has a function. */
  fields: string[] | null;
  unique: boolean;
  /** Returns all values by which the record is found. Null and undefined are left out. */
  values(record: T): (IndexValue | null | undefined)[];
}

type Definition = { fields?: string[] | null; unique?: boolean; complete?: boolean };
type Definitions = Record<string, Definition>;
type Catalog = { indexes?: Definitions | null; reindexing?: { indexes?: Definitions } | null };

const PAGE_SIZE = 100;
/** Matches a time in an index value, whether it was a Date or text. */
const TIME = /\d{4}-?\d\d-?\d\dT\d\d/;

export function indexValue(value: IndexValue): Buffer {
  if (typeof value === "string" && !value.startsWith("\0")) return utf8(value);
  return utf8("\0" + [value].flat().map(ordered).join(""));
}

function ordered(part: Part): string {
  if (typeof part === "string") return `s${part.replaceAll("\0", "\0\xff")}\0`;
  if (part instanceof Date) return `d${part.toISOString().replace(/[-:Z]/g, "")}000Z`;
  const integer = BigInt(part);
  const isRounded = typeof part === "number" && !Number.isSafeInteger(part);
  if (isRounded || integer !== BigInt.asIntN(64, integer)) {
    throw new RangeError("the integer is too large for an index value");
  }
  const digits = `${integer}`.replace("-", "");
  if (integer >= 0) return `c${"abcdefghijklmnopqrs"[digits.length - 1]}${digits}`;
  return `c${"ZYXWVUTSRQPONMLKJIH"[digits.length - 1]}${digits.replace(/./g, (d) => `${9 - +d}`)}`;
}

export class Collection<T> {
  private stored: Definitions = {};

  private constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly indexes: Record<string, Index<T>>,
  ) {}

  /** Throws if other programs rely on an index that `indexes` lacks. */
  static async open<T>(kv: Kvorum, name: string, indexes: Record<string, Index<T>>) {
    kv.checkPattern(name);
    const key = utf8(`collection:${name}`);
    if (!(await kv.get(key))) {
      const all = Object.entries(indexes).map(([index, { fields, unique }]) => [
        checkName(index),
        { fields, unique, complete: true },
      ]);
      const value = toJson({ indexes: Object.fromEntries(all), reindexing: null });
      const isEmpty = { range: prefixRange(`${name}:`), exists: false };
      await kv.txn({
        checks: [{ key, exists: false }, isEmpty],
        operations: [{ put: { key, value } }],
      });
    }
    const collection = new Collection(kv, name, indexes);
    await collection.readCatalog();
    return collection;
  }

  /**
   * Writes a record, or fails with the reason UNIQUE_VIOLATION.
   * Returns false if the record does not have the given `revision`. An absent record has 0n.
   */
  async put(id: string, record: T, revision?: bigint, options: Expiry = {}): Promise<boolean> {
    const key = utf8(`${this.name}:${escapePart(id)}`);
    const value = toJson(record);
    const indexEntries = this.indexEntries(record);
    if (!isDeepStrictEqual(indexEntries, this.indexEntries(fromJson(value)))) {
      throw new TypeError(`an index of "${this.name}" uses a getter or a field that is not stored`);
    }
    if (indexEntries.some((entry) => TIME.test(`${entry.value}`))) await this.checkTimes(key);
    const checks = revision === undefined ? [] : [{ key, revision }];
    const put = { key, value, indexEntries, ...expiry(options) };
    return (await this.kv.txn({ checks, operations: [{ put }] })).succeeded;
  }

  async get(id: string) {
    const record = await this.kv.get(below(`${this.name}:`, id));
    return record && this.entry(record);
  }

  async delete(id: string): Promise<void> {
    await this.kv.txn({ operations: [{ delete: { key: below(`${this.name}:`, id) } }] });
  }

  /** Returns a page of the records with this value. The last page has an empty cursor. */
  async find(name: string, value: IndexValue, cursor = "") {
    if (!this.stored[name]?.complete) await this.readCatalog();
    if (!this.stored[name]?.complete) throw new Error(`the index "${name}" needs Python's reindex`);
    const index = { index: `${this.name}:${name}`, value: indexValue(value) };
    const found = await this.kv.list({ index, pageSize: PAGE_SIZE, pageToken: cursor });
    return { entries: found.records.map((one) => this.entry(one)), cursor: found.nextPageToken };
  }

  /** Returns a page of all records, ordered by their keys. Only the last has an empty cursor. */
  async list(cursor = "") {
    const prefix = `${this.name}:`;
    const found = await this.kv.list({
      prefix: utf8(prefix),
      pageSize: PAGE_SIZE,
      pageToken: cursor,
    });
    // A key such as `user:1:profile` is no record of the collection, unless it is in an index.
    const records = found.records.filter(
      ({ key, indexEntries }) =>
        !`${key}`.includes(":", prefix.length) ||
        indexEntries.some(({ index }) => index.startsWith(prefix)),
    );
    return { entries: records.map((one) => this.entry(one)), cursor: found.nextPageToken };
  }

  private indexEntries(record: T) {
    return Object.entries(this.indexes).flatMap(([index, { values, unique }]) =>
      values(record)
        .flatMap((value) => (value == null ? [] : [indexValue(value)]))
        .filter((value, i, all) => all.findIndex((other) => other.equals(value)) === i)
        .map((value) => ({ index: `${this.name}:${index}`, value, unique })),
    );
  }

  /**
   * Throws if the writer of the stored record has indexed its times differently. JSON does not show
   * whether text stands for a time, and replacing such an entry would free a unique value.
   */
  private async checkTimes(key: Buffer): Promise<void> {
    const stored = await this.kv.get(key);
    if (!stored) return;
    for (const { index, value } of stored.indexEntries) {
      const own = Object.keys(this.indexes).find((name) => index === `${this.name}:${name}`);
      if (!own || !TIME.test(`${value}`)) continue;
      const derived = this.indexes[own].values(fromJson(stored.value));
      if (!derived.some((one) => one != null && indexValue(one).equals(value))) {
        throw new TypeError(
          `${key} would lose its time in the index "${own}": all programs must index it either ` +
            "as text, or as a time without microseconds, which is new Date(text) here",
        );
      }
    }
  }

  private entry({ key, value, revision }: { key: Buffer; value: Buffer; revision: bigint }) {
    const id = unescapePart(key.toString().slice(this.name.length + 1));
    return { id, value: fromJson<T>(value), revision };
  }

  private async readCatalog(): Promise<void> {
    const record = await this.kv.get(utf8(`collection:${this.name}`));
    if (!record) return;
    const { indexes, reindexing } = fromJson<Catalog>(record.value);
    for (const [name, stored] of Object.entries({ ...indexes, ...reindexing?.indexes })) {
      const own = this.indexes[name];
      const [unique, fields] = [stored.unique ?? false, stored.fields ?? null];
      const isSame = own?.unique === unique && isDeepStrictEqual(own.fields, fields);
      if (!isSame && (stored.complete || reindexing?.indexes?.[name])) {
        throw new Error(`"${this.name}" needs the index "${name}": ${JSON.stringify(stored)}`);
      }
    }
    this.stored = indexes ?? {};
  }
}
