// Records with secondary indexes. Each write and search checks the version of the catalog.
import { isDeepStrictEqual } from "node:util";
import { warn } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { KvorumError } from "../connection.js";
import {
  below,
  entryOf,
  escapePart,
  type Expiry,
  expiry,
  fromJson,
  type Paging,
  paging,
  serializable,
  toJson,
  unescapePart,
  utf8,
} from "../encoding.js";
import type { IndexEntry } from "../generated/kvorumpb/v1/command.js";
import { typeOf } from "../json.js";
import { checkArguments } from "../signatures.js";
import { performance } from "../timers.js";
import { Catalog, CatalogChanged, catalogKey, isRecord } from "./catalog.js";
import { checkReserved, RESERVED } from "./collection-names.js";
import { type FieldIndex, hasNull, type Index, type Indexes } from "./index-definitions.js";
import {
  checkComparable,
  distinct,
  ExplicitRange,
  type IndexRange,
  type IndexValue,
  indexValue,
} from "./index-values.js";

export { type FieldIndex, type Index, type IndexRange, type IndexValue, indexValue };

/** Matches a time in an index value, whether it was a Date or text. */
const TIME = /\d{4}-?\d\d-?\d\dT\d\d/;

const MAX_PAGE_RECORDS = 10_000;
/** How long a search takes part in the check of an older index (index-gaps.ts). */
const CHECK_MS = 10_000;

/**
 * Text is a cursor. A call with neither a limit nor the option `cursor` asks for all records.
 * With `cursor: undefined`, it asks for the first page.
 */
function pageOf(given: Paging | string | null, range?: IndexRange & Paging) {
  const options: Paging = { ...range, ...(typeof given === "string" ? { cursor: given } : given) };
  const isWhole = options.limit === undefined && !("cursor" in options);
  if (isWhole) options.limit = MAX_PAGE_RECORDS;
  return { isWhole, page: paging(options, ...(range ? ["start", "end", "prefix"] : [])) };
}

const tooLong = () =>
  new RangeError(
    "the records do not fit into one page of 10,000 records and 4 MiB: pass a limit, and continue " +
      "with the cursor",
  );

export class Collection<T> {
  private constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly indexes: Indexes<T>,
    /** The version that was read last. */
    private catalog: Catalog<T>,
  ) {}

  /** Writes also maintain the indexes on fields that other programs have added to the catalog. */
  static async open<T>(kv: Kvorum, name: string, indexes: Indexes<T>) {
    checkArguments("Collection.open", arguments);
    kv.checkPattern(name);
    await checkReserved(kv, name);
    const catalog = await Catalog.read(kv, name, indexes);
    // With a reserved name, the other pattern must still be able to put its keys.
    for (const { values } of RESERVED.has(name) ? [] : Object.values(indexes)) {
      kv.indexedKeys.declare(name, Boolean(values));
    }
    return new Collection(kv, name, indexes, catalog);
  }

  /**
   * Writes a record, or fails with the reason UNIQUE_VIOLATION. Throws a TypeError if this program
   * cannot compute an index of the catalog, or if one of its unique indexes is not enforced yet.
   * Returns false if the record does not have the given `revision`. An absent record has 0n.
   */
  async put(id: string, record: T, revision?: bigint, options: Expiry = {}): Promise<boolean> {
    [, , revision, options = {}] = checkArguments("Collection.put", arguments);
    const key = utf8(`${this.name}:${escapePart(id)}`);
    const [value, ttl] = [toJson(record), expiry(options)];
    for (let catalog = this.catalog, isFresh = false; ; isFresh = true) {
      if (isFresh) catalog = this.catalog = await Catalog.read(this.kv, this.name, this.indexes);
      try {
        const indexEntries = await this.entries(catalog, key, record, value);
        const checks = [{ key: catalogKey(this.name), revision: catalog.revision }];
        if (revision !== undefined) checks.push({ key, revision });
        const { succeeded, failedCheck } = await this.kv
          .txn({ checks, operations: [{ put: { key, value, indexEntries, ...ttl } }] })
          .catch(async (error) => {
            if (error instanceof KvorumError && error.reason === "UNIQUE_VIOLATION") {
              await catalog.removeIfNew(error.metadata.index.slice(this.name.length + 1));
            }
            throw error;
          });
        if (succeeded || failedCheck) return succeeded;
      } catch (error) {
        // A write is refused only because of a version that it has read itself.
        const isStale = error instanceof CatalogChanged || (error instanceof TypeError && !isFresh);
        if (!isStale) throw error;
      }
    }
  }

  async get(id: string) {
    checkArguments("Collection.get", arguments);
    const record = await this.kv.get(below(`${this.name}:`, id));
    return record && this.entry(record);
  }

  async delete(id: string): Promise<void> {
    checkArguments("Collection.delete", arguments);
    await this.kv.txn({ operations: [{ delete: { key: below(`${this.name}:`, id) } }] });
  }

  /** Returns the record with this value of a unique index. The value may come from a request. */
  async getBy(name: string, value: IndexValue) {
    checkArguments("Collection.getBy", arguments);
    if (!this.declaredIndex(name).unique)
      throw new Error(`the index "${name}" is not unique: use findBy`);
    if (hasNull(value)) throw new TypeError("a value with null is not unique: use findBy");
    return (await this.findBy(name, value)).entries.at(0);
  }

  /** Like `find`, but never selects a range, so the value may come from a request. */
  async findBy(name: string, value: IndexValue, options: Paging | string = {}) {
    [, , options = {}] = checkArguments("Collection.findBy", arguments);
    return this.find(name, value, options);
  }

  /**
   * Returns each record with a value or in a `range()` once, in the order of the index. Without
   * `limit` and `cursor`, it returns all of them, or throws. Only the last page has an empty cursor.
   * Any other object is a range too, with a warning. Pass values from requests to `findBy`.
   */
  async find(
    name: string,
    wanted: IndexValue | (IndexRange & Paging),
    options: Paging | string = {},
  ) {
    [, , options = {}] = checkArguments("Collection.find", arguments);
    this.declaredIndex(name);
    const given = typeOf(wanted) === "Object" ? (wanted as IndexRange & Paging) : undefined;
    if (given && !(given instanceof ExplicitRange)) {
      warn(
        `find("${name}") takes a plain object as a range, so JSON from a request can select the ` +
          "records of others: use getBy or findBy for a value, and range({ ... }) for a range",
      );
    }
    const { page, isWhole } = pageOf(options, given);
    const [found, { index, range }] = await this.search(name, wanted, page);
    if (isWhole && found.nextPageToken) throw tooLong();
    // Without a declared type, only the result can show that a time was compared with text.
    if (range && !page.pageToken) {
      const entries = found.records.flatMap((record) => record.indexEntries);
      const values = entries.filter((one) => one.index === index).map((one) => one.value);
      for (const bound of [range.start, range.end]) checkComparable(name, bound, values);
    }
    return { entries: found.records.map((one) => this.entry(one)), cursor: found.nextPageToken };
  }

  /** Returns all records or a page of them, like `find`, in the order of their keys. */
  async list(options: Paging | string = {}) {
    [options = {}] = checkArguments("Collection.list", arguments);
    const { page, isWhole } = pageOf(options);
    const records = [];
    for (;;) {
      const found = await this.kv.list({ prefix: utf8(`${this.name}:`), ...page });
      records.push(...found.records.filter((one) => isRecord(this.name, one)));
      const cursor = (page.pageToken = found.nextPageToken);
      const hasReachedBytes = cursor && found.records.length < page.pageSize;
      if (isWhole && (hasReachedBytes || records.length > MAX_PAGE_RECORDS)) throw tooLong();
      if (!(isWhole && cursor)) return { entries: records.map((one) => this.entry(one)), cursor };
    }
  }

  /** Throws unless this program has declared the index. */
  private declaredIndex(name: string) {
    if (Object.hasOwn(this.indexes, name)) return this.indexes[name];
    throw new Error(`"${this.name}" has no index "${name}"`);
  }

  /** Reads a page and the catalog at the same time. Throws if the page may lack a record. */
  private async search(
    name: string,
    wanted: IndexValue | IndexRange,
    options: ReturnType<typeof paging>,
  ) {
    const start = catalogKey(this.name);
    const range = { start, end: Buffer.concat([start, utf8("\0")]) };
    const end = performance.now() + CHECK_MS;
    let looked: bigint | undefined;
    for (;;) {
      let index;
      try {
        index = this.catalog.select(name, wanted);
      } catch {
        // A search is refused only because of a version that it has read itself.
        this.catalog = await Catalog.read(this.kv, this.name, this.indexes);
        index = this.catalog.select(name, wanted);
      }
      const [before, known] = [this.catalog, this.catalog.revision];
      // An index has no earlier revisions. So its witness is read at the same time, and if that
      // gives another revision, it must have no gap both before and after the page.
      const looks = before.maySelectGap(name, index) && before.isChecked(name) && looked !== known;
      const look = looks ? before.lookForGaps(name, index).catch(() => undefined) : undefined;
      const read = this.kv.list({ index: { ...index, distinct: !index.value }, ...options });
      let [page, listed] = await Promise.all([read, this.kv.list({ range })]);
      if (listed.revision < page.revision) listed = await this.kv.list({ range });
      const [record] = listed.records;
      if (record?.revision !== this.catalog.revision) {
        this.catalog = record
          ? new Catalog(this.kv, this.name, this.indexes, record)
          : await Catalog.read(this.kv, this.name, this.indexes);
      }
      // A page that was merged from partitions has the revision -1.
      const catalog = this.catalog;
      const { revision } = catalog;
      if (page.revision < 0 ? revision !== known : revision > page.revision) continue;
      const isCurrent = isDeepStrictEqual(index, this.catalog.select(name, wanted));
      if (!isCurrent) continue;
      const [found, early] = [[page, index] as const, revision === known ? await look : undefined];
      if (!catalog.maySelectGap(name, index) || early === page.revision) return found;
      if (catalog.isChecked(name)) {
        const hasLooked = looked === revision || (early !== undefined && early < page.revision);
        if ((await catalog.lookForGaps(name, index)) === page.revision || hasLooked) return found;
        looked = revision;
      } else if (!(await catalog.checkGaps(name, page.revision, end))) {
        return found;
      }
    }
  }

  private async entries(catalog: Catalog<T>, key: Buffer, record: T, value: Buffer) {
    const readBack = fromJson<T>(value);
    for (const { values } of Object.values(this.indexes)) {
      const [given, stored] = [record, readBack].map((one) => values?.(one) ?? []);
      if (isDeepStrictEqual(given, stored)) continue;
      if (!isDeepStrictEqual(distinct(given), distinct(stored))) {
        throw new TypeError(
          `an index of "${this.name}" uses a getter or a field that is not stored`,
        );
      }
    }
    const entries = await catalog.entries(readBack);
    if (this.timesIn(entries, catalog).length) await this.checkTimes(key, catalog);
    return entries;
  }

  /** Returns the entries with a time that functions compute. */
  private timesIn(entries: IndexEntry[], catalog: Catalog<T>) {
    return entries
      .map(({ index, value }) => ({ index: index.slice(this.name.length + 1), value }))
      .filter(({ index, value }) => catalog.hasFunction(index) && TIME.test(`${value}`));
  }

  /**
   * Throws if the writer of the stored record has indexed its times differently. The catalog cannot
   * describe a function, and replacing such an entry would free a unique value.
   */
  private async checkTimes(key: Buffer, catalog: Catalog<T>): Promise<void> {
    const stored = await this.kv.get(key);
    if (!stored) return;
    for (const { index, value } of this.timesIn(stored.indexEntries, catalog)) {
      const derived = catalog.computed(index, fromJson(stored.value));
      if (!derived.some((one) => one.equals(value))) {
        throw new TypeError(
          `${key} would lose its time in the index "${index}": all programs must index it either ` +
            "as text, or as a time without microseconds, which is new Date(text) here",
        );
      }
    }
  }

  private entry(record: { key: Buffer; value: Buffer; revision: bigint }) {
    const { key, value, revision } = entryOf<T>(record);
    return serializable({ id: unescapePart(key.slice(this.name.length + 1)), value, revision });
  }
}
