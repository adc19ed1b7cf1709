// Records with secondary indexes. Each write and search checks the version of the catalog.
import { isDeepStrictEqual } from "node:util";
import type { Kvorum } from "../client.js";
import {
  below,
  escapePart,
  type Expiry,
  expiry,
  fromJson,
  type Paging,
  paging,
  toJson,
  unescapePart,
  utf8,
} from "../encoding.js";
import type { IndexEntry } from "../generated/kvorumpb/v1/command.js";
import { typeOf } from "../json.js";
import { Catalog, CatalogChanged, catalogKey, distinct, type Index } from "./catalog.js";
import {
  checkComparable,
  type IndexRange,
  indexRange,
  type IndexValue,
  indexValue,
  isAboutTime,
} from "./index-values.js";

export { type Index, type IndexRange, type IndexValue, indexValue };

/** Matches a time in an index value, whether it was a Date or text. */
const TIME = /\d{4}-?\d\d-?\d\dT\d\d/;

/** Text is a cursor. */
function pagingOf(options: Paging | string | null): Paging {
  return typeof options === "string" ? { cursor: options } : (options ?? {});
}

export class Collection<T> {
  private constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly indexes: Record<string, Index<T>>,
    /** The version that was read last. */
    private catalog: Catalog<T>,
  ) {}

  /** Writes also maintain the indexes on fields that other programs have added to the catalog. */
  static async open<T>(kv: Kvorum, name: string, indexes: Record<string, Index<T>>) {
    kv.checkPattern(name);
    return new Collection(kv, name, indexes, await Catalog.read(kv, name, indexes));
  }

  /**
   * Writes a record, or fails with the reason UNIQUE_VIOLATION. Throws a TypeError if this program
   * cannot compute an index of the catalog.
   * Returns false if the record does not have the given `revision`. An absent record has 0n.
   */
  async put(id: string, record: T, revision?: bigint, options: Expiry = {}): Promise<boolean> {
    const key = utf8(`${this.name}:${escapePart(id)}`);
    const [value, ttl] = [toJson(record), expiry(options)];
    if (typeOf(revision) === "Object") throw new TypeError("the options follow the revision");
    for (let catalog = this.catalog, isFresh = false; ; isFresh = true) {
      if (isFresh) catalog = this.catalog = await Catalog.read(this.kv, this.name, this.indexes);
      const indexEntries = await this.entries(catalog, key, record, value).catch((error) => {
        // A write is refused only because of a version that it has read itself.
        if (error instanceof CatalogChanged || (error instanceof TypeError && !isFresh)) return;
        throw error;
      });
      if (!indexEntries) continue;
      const { succeeded, failedCheck } = await this.kv.txn({
        checks: [
          { key: catalogKey(this.name), revision: catalog.revision },
          ...(revision === undefined ? [] : [{ key, revision }]),
        ],
        operations: [{ put: { key, value, indexEntries, ...ttl } }],
      });
      if (succeeded || failedCheck) return succeeded;
    }
  }

  async get(id: string) {
    const record = await this.kv.get(below(`${this.name}:`, id));
    return record && this.entry(record);
  }

  async delete(id: string): Promise<void> {
    await this.kv.txn({ operations: [{ delete: { key: below(`${this.name}:`, id) } }] });
  }

  /**
   * Returns a page of the records with a value or in a range, in the order of the index. A record
   * is returned once for each selected value. Only the last page has an empty cursor.
   */
  async find(
    name: string,
    wanted: IndexValue | (IndexRange & Paging),
    options: Paging | string = {},
  ) {
    if (!Object.hasOwn(this.indexes, name))
      throw new Error(`"${this.name}" has no index "${name}"`);
    const given = typeOf(wanted) === "Object" ? (wanted as IndexRange & Paging) : undefined;
    const page = given
      ? paging({ ...given, ...pagingOf(options) }, "start", "end", "prefix")
      : paging(pagingOf(options));
    const index = `${this.name}:${name}`;
    const range = given && indexRange(given);
    const value = given ? undefined : indexValue(wanted as IndexValue);
    const times = (range ? [range.start, range.end] : [value!]).filter(isAboutTime);
    const [found, sample] = await Promise.all([
      this.search(name, () => this.kv.list({ index: { index, value, range }, ...page })),
      times.length ? this.kv.list({ index: { index }, pageSize: 1 }) : undefined,
    ]);
    const stored = sample?.records[0]?.indexEntries.find((one) => one.index === index);
    if (stored) for (const bound of times) checkComparable(name, bound, stored.value);
    return { entries: found.records.map((one) => this.entry(one)), cursor: found.nextPageToken };
  }

  /** Returns a page of all records, ordered by their keys. Only the last has an empty cursor. */
  async list(options: Paging | string = {}) {
    const prefix = `${this.name}:`;
    const found = await this.kv.list({ prefix: utf8(prefix), ...paging(pagingOf(options)) });
    // A key such as `user:1:profile` is no record of the collection, unless it is in an index.
    const records = found.records.filter(
      ({ key, indexEntries }) =>
        !`${key}`.includes(":", prefix.length) ||
        indexEntries.some(({ index }) => index.startsWith(prefix)),
    );
    return { entries: records.map((one) => this.entry(one)), cursor: found.nextPageToken };
  }

  /** Reads a page and the catalog at the same time. Throws if the page may lack a record. */
  private async search<Page extends { revision: bigint }>(
    index: string,
    read: () => Promise<Page>,
  ) {
    const start = catalogKey(this.name);
    const range = { start, end: Buffer.concat([start, utf8("\0")]) };
    for (;;) {
      const known = this.catalog.revision;
      let [page, listed] = await Promise.all([read(), this.kv.list({ range })]);
      if (listed.revision < page.revision) listed = await this.kv.list({ range });
      const [record] = listed.records;
      if (record?.revision !== this.catalog.revision) {
        this.catalog = record
          ? new Catalog(this.kv, this.name, this.indexes, record)
          : await Catalog.read(this.kv, this.name, this.indexes);
      }
      // A page that was merged from partitions has the revision -1.
      const { revision } = this.catalog;
      if (page.revision < 0 ? revision !== known : revision > page.revision) continue;
      if (this.catalog.canSearch(index)) return page;
      throw new Error(`the index "${index}" needs Python's reindex, or the catalog's definition`);
    }
  }

  private async entries(catalog: Catalog<T>, key: Buffer, record: T, value: Buffer) {
    const [readBack, functions] = [fromJson<T>(value), catalog.functions()];
    for (const { values } of Object.values(this.indexes)) {
      if (!isDeepStrictEqual(distinct(values(record)), distinct(values(readBack)))) {
        throw new TypeError(
          `an index of "${this.name}" uses a getter or a field that is not stored`,
        );
      }
    }
    const entries = await catalog.entries(readBack);
    if (this.timesIn(entries, functions).length) await this.checkTimes(key, functions);
    return entries;
  }

  /** Returns the entries in these indexes that have a time. */
  private timesIn(entries: IndexEntry[], indexes: string[]) {
    return entries
      .map(({ index, value }) => ({ index: index.slice(this.name.length + 1), value }))
      .filter(({ index, value }) => indexes.includes(index) && TIME.test(`${value}`));
  }

  /**
   * Throws if the writer of the stored record has indexed its times differently. The catalog cannot
   * describe a function, and replacing such an entry would free a unique value.
   */
  private async checkTimes(key: Buffer, functions: string[]): Promise<void> {
    const stored = await this.kv.get(key);
    if (!stored) return;
    for (const { index, value } of this.timesIn(stored.indexEntries, functions)) {
      const derived = distinct(this.indexes[index].values(fromJson(stored.value)));
      if (!derived.some((one) => one.equals(value))) {
        throw new TypeError(
          `${key} would lose its time in the index "${index}": all programs must index it either ` +
            "as text, or as a time without microseconds, which is new Date(text) here",
        );
      }
    }
  }

  private entry({ key, value, revision }: { key: Buffer; value: Buffer; revision: bigint }) {
    const id = unescapePart(key.toString().slice(this.name.length + 1));
    return { id, value: fromJson<T>(value), revision };
  }
}
