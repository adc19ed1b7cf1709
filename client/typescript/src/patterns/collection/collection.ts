// Records with secondary indexes. Each write and search checks the version of the catalog.
import { isDeepStrictEqual } from "node:util";
import {
  boolean,
  CALL,
  type CallOptions,
  callable,
  expecting,
  listOf,
  type OptionsOf,
  options,
  type Rest,
  revisionOf,
} from "../../base/arguments.js";
import { outsideTransaction } from "../../base/transaction-guard.js";
import { type Change, conflict, include } from "../../calls/change.js";
import {
  CONDITION,
  checkClient,
  checksOf,
  type Kvorum,
  SCAN_PAGE_SIZE,
} from "../../calls/client.js";
import type { Store } from "../../calls/store.js";
import {
  below,
  EXPIRY,
  type Expiry,
  entryOf,
  escapePart,
  expiry,
  fromJson,
  MAX_PAGE_RECORDS,
  PAGING,
  paging,
  serializable,
  toJson,
  unescapePart,
  utf8,
} from "../../base/encoding.js";
import { hasReason } from "../../base/errors.js";
import type { IndexEntry } from "../../generated/kvorumpb/v1/command.js";
import type { ListResponse } from "../../generated/kvorumpb/v1/kv.js";
import { typeOf } from "../../base/json.js";
import {
  checkTransaction,
  DEFAULT_ATTEMPTS,
  type Transaction,
  untilCommitted,
} from "../../calls/transaction.js";
import { Catalog, CatalogChanged, catalogKey } from "./catalog.js";
import { checkOwn, checkReserved, isOwn, RESERVED } from "./names.js";
import { type FieldIndex, hasNull, type Index, type Indexes } from "./index-definitions.js";
import {
  checkComparable,
  checkSearch,
  checkValue,
  distinct,
  type IndexRange,
  type IndexValue,
  indexValue,
} from "../shared/index-values.js";
import { hasClassesOf, type Selection } from "./index-search.js";
import { inTurn } from "../shared/turns.js";

export { type FieldIndex, type Index, type IndexRange, type IndexValue, indexValue };

/** Matches a time in an index value, whether it was a Date or text. */
const TIME = /\d{4}-?\d\d-?\d\dT\d\d/;

/** If other keys have taken the room of records, the next read is so many times larger. */
const GROWTH = 4;

/** The catalog checks the fields and the types. */
const INDEX = options({
  fields: () => {},
  types: () => {},
  unique: boolean,
  ignoreCase: boolean,
  values: callable,
});
const checkIndexes = expecting<object>(
  "an object with the indexes",
  (all) => typeOf(all) === "Object",
);
const CREATE = options({ ttlMs: EXPIRY.fields.ttlMs, ...CALL.fields });
const PUT = options({ ...EXPIRY.fields, ...CONDITION.fields, ...CALL.fields });
const UPDATE = options({ default: toJson, ...CALL.fields });
const SEARCH = options({ ...PAGING.fields, ...CALL.fields });
const SCAN = options({ reverse: boolean, ...CALL.fields });

type PutOptions = OptionsOf<typeof PUT>;
/** Text is a cursor. */
type Search = OptionsOf<typeof SEARCH> | string;
type Wanted = IndexValue | IndexRange;
type Found<T> = { id: string; value: T; revision: bigint };
type Request = { reverse: boolean; pageSize: number; pageToken: string };
type ReadIndex = (index: Selection & { index: string }) => Promise<ListResponse>;
type Put = { key: Buffer; value: Buffer; indexEntries: IndexEntry[]; metadata?: Buffer };

function ignoreChange(error: unknown): void {
  if (!(error instanceof CatalogChanged)) throw error;
}

export class Collection<T> {
  /** The classes of bounds that have found records, so that an empty result needs no check. */
  private readonly fitting = new Set<string>();

  private constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly indexes: Indexes<T>,
    /** The version that was read last. */
    private catalog: Catalog<T>,
  ) {}

  /** Writes also maintain the indexes on fields that other programs have added to the catalog. */
  static async open<T>(kv: Kvorum, name: string, indexes: Indexes<T>, options?: CallOptions) {
    const caller = checkClient(kv).within(options);
    kv.checkPattern(name);
    for (const index of Object.values(checkIndexes(indexes))) INDEX(index ?? false);
    const catalog = await outsideTransaction(async () => {
      await checkReserved(caller, name);
      return Catalog.read(kv, name, indexes, caller);
    });
    // With a reserved name, the other pattern must still be able to put its keys.
    for (const { values } of RESERVED.has(name) ? [] : Object.values(indexes)) {
      kv.indexedKeys.declare(name, Boolean(values));
    }
    return new Collection(kv, name, indexes, catalog);
  }

  /**
   * Writes a record, or fails with the reason UNIQUE_VIOLATION. Throws a TypeError if this program
   * cannot compute an index of the catalog, or if one of its unique indexes is not enforced yet.
   * Returns false if `ifAbsent` or `ifRevision` does not hold.
   */
  put(id: string, record: T, options?: PutOptions): Promise<boolean>;
  /** The same with `ifRevision`. An absent record has the revision 0n. */
  put(id: string, record: T, revision: bigint, options?: PutOptions): Promise<boolean>;
  async put(id: string, record: T, ...rest: any[]): Promise<boolean> {
    const hasRevision = rest.length > 0 && typeOf(rest[0]) !== "Object";
    if (hasRevision && rest[0] === undefined) {
      throw new TypeError(
        "the revision is undefined, so the write would have no condition: use update, or " +
          "`old?.revision ?? 0n`. Without a condition, write put(id, record, options)",
      );
    }
    const given = hasRevision
      ? { ...PUT(rest[1]), ifRevision: revisionOf(rest[0]) }
      : PUT(rest[0], rest[1]);
    const { ifAbsent, ifRevision, timeoutMs, signal } = given;
    const [kv, put] = [this.kv.within({ timeoutMs, signal }), this.putOf(id, record, given)];
    return (await this.write(kv, put, record, checksOf(put.key, { ifAbsent, ifRevision })))
      .succeeded;
  }

  /** Writes a new record. Fails with the reason CONFLICT if the ID exists. */
  async create(id: string, record: T, given?: OptionsOf<typeof CREATE>): Promise<void> {
    if (await this.put(id, record, { ...CREATE(given), ifAbsent: true })) return;
    throw conflict(`${this.keyOf(id)}`);
  }

  /**
   * Replaces a record by the result of `change`, which runs again if another client was faster. The
   * TTL stays. Returns the new record, or undefined if there is none, and no `default` to change.
   */
  async update(
    id: string,
    change: (old: T) => T,
    given?: CallOptions & { default?: T },
  ): Promise<Found<T> | undefined> {
    const { default: absent, timeoutMs = this.kv.timeoutMs, signal } = UPDATE(given);
    const [kv, key] = [this.kv.within({ timeoutMs, signal }), this.keyOf(id)];
    callable(change);
    const attempt = async () => {
      const old = await kv.get(key);
      if (!old && absent === undefined) return { value: undefined };
      const value = change(old ? this.entry(old).value : fromJson(toJson(absent)));
      if (value === undefined) throw new TypeError("the function of update must return the record");
      const put = { ...this.putOf(id, value, { keepTtl: !!old }), metadata: old?.metadata };
      const checks = [{ key, revision: old?.revision ?? 0n }];
      const { succeeded, revision } = await this.write(kv, put, value, checks);
      return succeeded ? { value: serializable({ id, value, revision }) } : conflict(`${key}`);
    };
    return inTurn(kv, `${key}`, () =>
      untilCommitted<Found<T> | undefined>(kv, DEFAULT_ATTEMPTS, attempt),
    );
  }

  /** Writes a record with the commit of `change`, which can then throw the errors of `put`. */
  putTo(change: Change, id: string, record: T, options?: Expiry): void {
    const put = this.putOf(id, record, EXPIRY(options));
    const stored = this.readBack(record, put.value);
    let used: Catalog<T> | undefined;
    include(change, this.kv, {
      operations: [{ put }],
      guard: async (kv) => {
        used = await kv.limited(() => this.index(kv, put, stored, used));
        return { key: catalogKey(this.name), revision: used.revision };
      },
      recover: (kv, error) => this.recover(kv, used!, error),
    });
  }

  deleteFrom(change: Change, id: string): void {
    const key = this.keyOf(id);
    const guard = async (kv: Store) => ({ key, revision: await checkOwn(kv, this.name, key) });
    const operations = [{ delete: { key } }];
    include(change, this.kv, RESERVED.has(this.name) ? { operations, guard } : { operations });
  }

  /** Reads a record in a transaction. If it changes before the commit, the body runs again. */
  async getFrom(txn: Transaction, id: string): Promise<Found<T> | undefined> {
    include(checkTransaction(txn), this.kv, {});
    const record = await txn.get(this.keyOf(id));
    return record && this.entry(record);
  }

  async get(id: string, ...rest: Rest<CallOptions>): Promise<Found<T> | undefined> {
    const record = await this.kv.get(this.keyOf(id), ...rest);
    return record && this.entry(record);
  }

  /** Returns what `get` returns for each ID. It reads up to 1,024 different ones at one revision. */
  async getMany(ids: string[], options?: CallOptions): Promise<(Found<T> | undefined)[]> {
    const [kv, all] = [this.kv.within(options), listOf(ids, "ID")];
    const wanted = [...new Set(all)];
    const operations = wanted.map((id) => ({ get: { key: this.keyOf(id) } }));
    const { results } = all.length ? await kv.txn({ operations }) : { results: [] };
    const records = new Map(results.map(({ get }, i) => [wanted[i], get!.record]));
    return all.map((id) => records.get(id)).map((record) => record && this.entry(record));
  }

  async delete(id: string, ...rest: Rest<CallOptions>): Promise<void> {
    const [kv, key] = [this.kv.within(...rest), this.keyOf(id)];
    if (RESERVED.has(this.name)) await checkOwn(kv, this.name, key);
    await kv.txn({ operations: [{ delete: { key } }] });
  }

  /** Returns the record with this value of a unique index. The value may come from a request. */
  async getBy(name: string, value: IndexValue, ...rest: Rest<CallOptions>) {
    checkValue(value);
    if (!this.declaredIndex(name).unique)
      throw new Error(`the index "${name}" is not unique: use findBy`);
    if (hasNull(value)) throw new TypeError("a value with null is not unique: use findBy");
    return (await this.find(name, value, CALL(...rest))).entries.at(0);
  }

  /** Like `find`, but refuses a range. */
  async findBy(name: string, value: IndexValue, options?: Search) {
    return this.find(name, checkValue(value), options);
  }

  /**
   * Returns each record with a value or in a `range()` once, in the order of the index. Without
   * `limit` and `cursor`, it returns all of them. Only the last page has an empty cursor.
   */
  async find(name: string, wanted: Wanted, options?: Search) {
    const { kv, page } = this.pageOf(options);
    const [found, selected] = await this.search(kv, name, wanted, (index) =>
      kv.listWhole({ index, ...page }),
    );
    if (!page.pageToken) await this.checkFit(kv, name, wanted, selected, found.records);
    return { entries: found.records.map((one) => this.entry(one)), cursor: found.nextPageToken };
  }

  /** Returns all records or a page of them, like `find`, in the order of their keys. */
  async list(options?: Search) {
    const { kv, page } = this.pageOf(options);
    const [prefix, limit] = [utf8(`${this.name}:`), page.pageSize];
    const entries: Found<T>[] = [];
    for (let found = await kv.listWhole({ prefix, ...page }); ;) {
      const { records, nextPageToken: cursor } = found;
      const own = records.filter((one) => isOwn(this.name, one));
      const surplus = own[limit - entries.length];
      if (surplus) {
        page.pageSize = records.indexOf(surplus); // The cursor of this page would skip records.
      } else {
        for (const one of own) entries.push(this.entry(one));
        if (!cursor || entries.length === limit) return { entries, cursor };
        page.pageToken = cursor;
        page.pageSize = Math.min(page.pageSize * GROWTH, MAX_PAGE_RECORDS);
      }
      found = await kv.list({ prefix, ...page });
    }
  }

  /** Yields all records, one page after the other. `timeoutMs` applies to each page. */
  scan(options?: OptionsOf<typeof SCAN>): AsyncGenerator<Found<T>, void>;
  /**
   * Yields what `find` returns. A record that matches all the time appears exactly once. If a write
   * moves it to a position that the scan has passed, it comes before the next page, out of order.
   */
  scan(
    name: string,
    wanted: Wanted,
    options?: OptionsOf<typeof SCAN>,
  ): AsyncGenerator<Found<T>, void>;
  async *scan(...given: any[]) {
    const [name, wanted] = given;
    const hasIndex = typeof name === "string" || given.length > 1;
    const { reverse = false, ...limits } = SCAN(given[hasIndex ? 2 : 0]);
    const page = { reverse, pageSize: SCAN_PAGE_SIZE, pageToken: "" };
    if (hasIndex) return yield* this.scanIndex(name, wanted, page, limits);
    do {
      const found = await this.kv.list({ prefix: utf8(`${this.name}:`), ...page }, limits);
      yield* found.records.filter((one) => isOwn(this.name, one)).map((one) => this.entry(one));
      page.pageToken = found.nextPageToken;
    } while (page.pageToken);
  }

  private async *scanIndex(name: string, wanted: Wanted, page: Request, limits: CallOptions) {
    const seen = new Set<string>();
    const isNew = ({ id }: Found<T>) => !seen.has(id) && seen.add(id);
    let since = 0n;
    do {
      const kv = this.kv.within(limits);
      // The records of one value are in the order of their keys, so they cannot move.
      const [found, selected] = await this.search(kv, name, wanted, (index) =>
        kv.list({ index: index.value ? index : { ...index, movedSince: since }, ...page }),
      );
      if (!page.pageToken) await this.checkFit(kv, name, wanted, selected, found.records);
      for (const key of found.movedKeys) {
        const { record } = await this.kv.within(limits).read({ key, revision: found.revision });
        if (record) yield* [this.entry(record)].filter(isNew);
      }
      yield* found.records.map((one) => this.entry(one)).filter(isNew);
      [page.pageToken, since] = [found.nextPageToken, found.revision];
    } while (page.pageToken);
  }

  /** Counts all records. No values are transferred. */
  count(options?: CallOptions): Promise<number>;
  /** Counts the records that `find` returns. */
  count(name: string, wanted: Wanted, options?: CallOptions): Promise<number>;
  async count(...given: any[]): Promise<number> {
    if (typeof given[0] === "string" || given.length > 1) {
      const fields = { pageSize: 1, keysOnly: true, count: true };
      const [name, wanted, kv] = [given[0], given[1], this.kv.within(given[2])];
      const [found, selected] = await this.search(kv, name, wanted, (index) =>
        kv.list({ index, ...fields }),
      );
      await this.checkFit(kv, name, wanted, selected, found.records);
      return Number(found.count);
    }
    // With a reserved name, only the values show which keys belong to the other pattern.
    const countCollection = !RESERVED.has(this.name);
    const [kv, prefix] = [this.kv.within(given[0]), utf8(`${this.name}:`)];
    const request = { prefix, countCollection, snapshot: true, pageSize: MAX_PAGE_RECORDS };
    for (let [count, pageToken] = [0, ""]; ;) {
      const page = await kv.list({ ...request, pageToken });
      if (countCollection) count += Number(page.count);
      else count += page.records.filter((one) => isOwn(this.name, one)).length;
      if (!(pageToken = page.nextPageToken)) return count;
    }
  }

  private pageOf(options?: Search) {
    const { timeoutMs, signal, ...given } = SEARCH(
      typeof options === "string" ? { cursor: options } : options,
    );
    const { page, isWhole } = paging(given);
    if (isWhole) page.pageSize = Infinity;
    return { kv: this.kv.within({ timeoutMs, signal }), page };
  }

  private keyOf(id: string): Buffer {
    return below(`${this.name}:`, id);
  }

  private putOf(id: string, record: T, ttl: Expiry): Put {
    const key = utf8(`${this.name}:${escapePart(id)}`);
    return { key, value: toJson(record), indexEntries: [], ...expiry(ttl) };
  }

  /** Returns the result, in which only one of `checks` can have failed. */
  private async write(kv: Kvorum, put: Put, record: T, checks: ReturnType<typeof checksOf>) {
    const stored = this.readBack(record, put.value);
    for (let catalog: Catalog<T> | undefined; ;) {
      catalog = await kv.limited(() => this.index(kv, put, stored, catalog));
      const guard = { key: catalogKey(this.name), revision: catalog.revision };
      try {
        const result = await kv.txn({ checks: [guard, ...checks], operations: [{ put }] });
        if (result.succeeded || result.failedCheck) return result;
      } catch (error) {
        if (!(await this.recover(kv, catalog, error))) throw error;
      }
    }
  }

  /** Removes a new index that has refused a write. Returns whether the write can be repeated. */
  private async recover(kv: Store, catalog: Catalog<T>, error: unknown): Promise<boolean> {
    const index = hasReason(error, "UNIQUE_VIOLATION") ? error.metadata.index : "";
    if (!index.startsWith(`${this.name}:`)) return false;
    try {
      await kv.limited(() => catalog.removeIfNew(index.slice(this.name.length + 1)));
      return false;
    } catch (thrown) {
      ignoreChange(thrown);
      return true;
    }
  }

  /** Gives a put its entries, and returns their version of the catalog, which is not `outdated`. */
  private async index(kv: Store, put: Put, record: T, outdated?: Catalog<T>) {
    if (RESERVED.has(this.name)) await checkOwn(kv, this.name, put.key);
    for (let isFresh = this.catalog === outdated; ; isFresh = true) {
      const catalog = isFresh ? await this.readCatalog(kv) : this.catalog;
      try {
        put.indexEntries = await catalog.entries(record);
        const hasTimes = this.timesIn(put.indexEntries, catalog).length > 0;
        if (hasTimes) await this.checkTimes(kv, put.key, catalog);
        return catalog;
      } catch (error) {
        // A write is refused only because of a version that it has read itself.
        if (isFresh || !(error instanceof TypeError)) ignoreChange(error);
      }
    }
  }

  private async readCatalog(kv: Store): Promise<Catalog<T>> {
    return (this.catalog = await Catalog.read(this.kv, this.name, this.indexes, kv));
  }

  /** Without a declared type, only entries can show that a search has "42" for 42, or the reverse. */
  private async checkFit(
    kv: Kvorum,
    name: string,
    wanted: Wanted,
    { index, range }: Selection & { index: string },
    found: { indexEntries: IndexEntry[] }[],
  ) {
    if (range) {
      const entries = found.flatMap((record) => record.indexEntries);
      const values = entries.filter((one) => one.index === index).map((one) => one.value);
      for (const bound of [range.start, range.end]) checkComparable(name, bound, values);
    }
    const bounds = range ? Object.values(wanted) : [wanted];
    const classes = `${name} ${bounds.flat().map((part) => typeof part)}`;
    if (found.length) this.fitting.add(classes);
    const other = !this.fitting.has(classes) && this.catalog.selectOtherClass(name, wanted);
    if (!other) return;
    const { indexValues } = await kv.list({ index: other, pageSize: 1, keysOnly: true });
    if (indexValues.some((value) => hasClassesOf(value, other))) {
      throw new TypeError(
        `the index "${name}" has this value in another type: convert it with Number() or String()`,
      );
    }
  }

  /** Throws unless this program has declared the index. */
  private declaredIndex(name: string) {
    if (Object.hasOwn(this.indexes, name)) return this.indexes[name];
    throw new Error(`"${this.name}" has no index "${name}"`);
  }

  /** Reads a page and the catalog in one call. Throws if the page may lack a record. */
  private async search(kv: Kvorum, name: string, wanted: Wanted, read: ReadIndex) {
    this.declaredIndex(name);
    checkSearch(wanted);
    const companionKey = catalogKey(this.name);
    for (;;) {
      let index;
      try {
        index = this.catalog.select(name, wanted);
      } catch {
        // A search is refused only because of a version that it has read itself.
        index = (await this.readCatalog(kv)).select(name, wanted);
      }
      const known = this.catalog.revision;
      const selection = { ...index, distinct: !index.value, companionKey };
      let page;
      try {
        page = await read(selection);
      } catch (error) {
        // A cursor can belong to the bounds of a newer version.
        const fresh = hasReason(error, "INVALID_PAGE_TOKEN") && (await this.readCatalog(kv));
        if (!fresh || isDeepStrictEqual(index, fresh.select(name, wanted))) throw error;
        continue;
      }
      const record = page.companion!;
      if (!record.revision) await this.readCatalog(kv);
      else if (record.revision !== this.catalog.revision) {
        this.catalog = new Catalog(this.kv, this.name, this.indexes, record);
      }
      // A page that was merged from partitions has the revision -1.
      const { revision } = this.catalog;
      if (page.revision < 0 ? revision !== known : revision > page.revision) continue;
      if (isDeepStrictEqual(index, this.catalog.select(name, wanted)))
        return [page, index] as const;
    }
  }

  /** Returns the record as other programs read it. */
  private readBack(record: T, value: Buffer): T {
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
    return readBack;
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
  private async checkTimes(kv: Store, key: Buffer, catalog: Catalog<T>): Promise<void> {
    const stored = await kv.get(key);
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
