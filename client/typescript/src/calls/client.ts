// The calls of a client for plain keys. They can run concurrently.
import {
  boolean,
  CALL,
  type CallOptions,
  callable,
  checkMessage,
  defined,
  expecting,
  type OptionsOf,
  options,
  positive,
  type Rest,
  required,
  revisionOf,
  text,
} from "../base/arguments.js";
import { Atomic } from "./atomic.js";
import { refuseInBody } from "../base/transaction-guard.js";
import { Connection } from "../transport/connection.js";
import {
  checkName,
  decode,
  type Entry,
  EXPIRY,
  type Expiry,
  encode,
  entryOf,
  expiry,
  MAX_KEY_BYTES,
  PAGING,
  type Page,
  type Paging,
  paging,
  prefixRange,
  serializable,
  utf8,
  type ValueType,
  valueType,
} from "../base/encoding.js";
import type {
  DeepPartial,
  Record as StoredRecord,
  Transaction as Message,
  TransactionResult,
} from "../generated/kvorumpb/v1/command.js";
import {
  GetRequest,
  type GetResponse,
  KVService,
  ListRequest,
  type ListResponse,
  TxnRequest,
} from "../generated/kvorumpb/v1/kv.js";
import { dropsEntries, IndexedKeys } from "./indexed-keys.js";
import { typeOf } from "../base/json.js";
import { Limits } from "../base/limits.js";
import { type Leasing, Namespace } from "../transport/namespace.js";
import { complete, type Options } from "../transport/options.js";
import { keyOfPrefix, keyOfRange, partitionOf, partitionOfAll } from "../base/partitions.js";
import { REPEATED } from "../transport/session.js";
import { performance, sleep } from "../base/timers.js";
import { traced } from "../base/tracing.js";
import type { Known, Store } from "./store.js";
import { DEFAULT_ATTEMPTS, Transaction, untilCommitted } from "./transaction.js";
import { Watch, type WatchOptions } from "./watch.js";
import { type Request, readList } from "./whole-list.js";

const GET = options({ type: valueType, ...CALL.fields });
const DELETE = options({
  /** The revision with which the key was last written, or its text. An absent key has 0n. */
  ifRevision: defined(revisionOf),
  ...CALL.fields,
});
export const CONDITION = options({
  ifAbsent: defined(boolean),
  ifRevision: DELETE.fields.ifRevision,
});
const PUT = options({ ...EXPIRY.fields, ...GET.fields, ...CONDITION.fields });
const SCAN = options({ prefix: defined(text), reverse: boolean, ...CALL.fields });
const LIST = options({ ...SCAN.fields, ...PAGING.fields });
const TXN = options({
  useHeadroom: boolean,
  /** Whether the caller repeats the transaction after RESULT_FORGOTTEN. It is then cheaper. */
  repeats: boolean,
  ...CALL.fields,
});
const TRANSACTION = options({
  /** How often the body may run. The default is 32. */
  attempts: positive,
  ...CALL.fields,
});
const CLOSE = options({
  timeoutMs: expecting<number>("a number from 0", (ms) => typeof ms === "number" && ms >= 0),
});
const TOUCH = options({ ttlMs: required(positive) });
const PATTERN = options({ allowEviction: boolean });

type GetOptions = OptionsOf<typeof GET>;
type PutOptions = Expiry & GetOptions;
export type Condition = OptionsOf<typeof CONDITION>;
/** One of the fields is required, because `list({})` is a ListRequest. */
export type ListOptions = OptionsOf<typeof LIST> &
  ({ prefix: string } | { limit: Paging["limit"] } | { cursor: Paging["cursor"] });

/** `scan` reads this many entries at a time. */
export const SCAN_PAGE_SIZE = 1000;

export const checkClient = expecting<Kvorum>("a client from Kvorum.connect", (kv) => kv?.txn);

export function checksOf(key: Buffer, { ifAbsent, ifRevision }: Condition) {
  if (ifAbsent && ifRevision !== undefined)
    throw new TypeError("give either ifAbsent or ifRevision");
  if (ifAbsent) return [{ key, exists: false }];
  return ifRevision === undefined ? [] : [{ key, revision: BigInt(ifRevision) }];
}

/** Whether the argument of `list` has the fields of a ListRequest, and not the options. */
const isRequest = (given: any) =>
  typeOf(given) === "Object" &&
  !("prefix" in given && !ArrayBuffer.isView(given.prefix)) &&
  !["limit", "cursor", "timeoutMs", "signal"].some((name) => name in given);

/**
 * Closes the connection of a client to which nothing refers any more. Clients, patterns and
 * unfinished calls refer to its namespace, so the connection itself must not.
 */
const dropped = new FinalizationRegistry((connection: Connection) => void connection.close());

export class Kvorum implements Store, AsyncDisposable {
  /** Only for the package: the timeout and the signal of a result of `within`. */
  readonly limits?: Limits;
  /** Only for the package: the options of a result of `forLease`. */
  readonly leasing?: Leasing;
  /** Only for `Collection`. */
  readonly indexedKeys = new IndexedKeys();
  /** Only for the package. */
  readonly space: Namespace;
  /** Whether a call had a longer timeout than the client. The results of `within` share it. */
  private readonly longCalls = { haveBegun: false };

  private constructor(
    private readonly connection: Connection,
    readonly namespace: string,
  ) {
    this.space = new Namespace(connection, namespace);
  }

  /** Connect once, and share the result in the whole program. */
  static async connect(given?: Options): Promise<Kvorum> {
    const kv = Kvorum.open(given);
    try {
      await kv.ready();
      return kv;
    } catch (error) {
      await kv.close();
      throw error;
    }
  }

  /** Like `connect`, but the first call connects. A program can thus start during an outage. */
  static open(given?: Options): Kvorum {
    const options = complete(given);
    const kv = new Kvorum(new Connection(options), options.namespace || "default");
    const space = new WeakRef(kv.space);
    if (options.circuitBreaker) kv.connection.guard(async (call) => space.deref()?.probe(call));
    dropped.register(kv.space, kv.connection);
    return kv;
  }

  /** Connects if necessary. Throws if the namespace does not suit a pattern from before that. */
  async ready(...rest: Rest<CallOptions>): Promise<void> {
    const kv = this.within(...rest).timed();
    await kv.limited(() => this.space.ready(kv.limits));
  }

  /** False until the client has connected. */
  get isPartitioned(): boolean {
    return this.space.partitions > 1;
  }

  /** False until the client has connected. */
  get evicts(): boolean {
    return this.space.info?.settings?.evict ?? false;
  }

  /** The time for a call that has no `timeoutMs` of its own. */
  get timeoutMs(): number {
    return this.connection.timeoutMs;
  }

  /** Is aborted when `close` begins. A call that a listener starts at once can still finish. */
  get closing(): AbortSignal {
    return this.connection.signal;
  }

  /** After `timeoutMs`, the calls that have not finished throw an error with the reason CLOSED. */
  close(options: OptionsOf<typeof CLOSE>): Promise<void>;
  /** Refuses new calls, lets the started ones finish, and then disconnects. It never fails. */
  close(): Promise<void>;
  // The default keeps `length` at 0. Jest and Mocha wait for a callback if a hook has a parameter.
  close(given: any = undefined): Promise<void> {
    // As a hook or a listener, `close` gets the name of a signal, or the context of a test.
    const hasOptions =
      typeOf(given) === "Object" && Object.keys(given).some((name) => /^timeout/i.test(name));
    return this.connection.close(hasOptions ? CLOSE(given).timeoutMs : undefined);
  }

  /** Closes the client at the end of a block with `await using`. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Only for patterns: returns a client for the writes to the record of a lease. */
  forLease(leasing: Leasing): Kvorum {
    return Object.assign(Object.create(this), { leasing: { ...this.leasing, ...leasing } });
  }

  /** Only for patterns: returns a client whose calls share one timeout, which begins now. */
  within(...rest: Rest<CallOptions>): Kvorum {
    const given = CALL(...rest);
    if (given.timeoutMs === undefined && !given.signal) return this;
    this.longCalls.haveBegun ||= (given.timeoutMs ?? 0) > this.timeoutMs;
    return Object.assign(Object.create(this), { limits: new Limits(given, this.limits) });
  }

  /** Only for patterns: returns a client for another namespace, which ends with this one. */
  inNamespace(namespace: string): Kvorum {
    return new Kvorum(this.connection, namespace);
  }

  /** Only for patterns: ends the wait for `work` at the limits of `within`. */
  limited<T>(work: () => Promise<T>): Promise<T> {
    this.limits?.check();
    return this.limits ? this.limits.race(work()) : work();
  }

  /** Only for patterns: waits, within the limits of `within`. */
  async pause(ms: number): Promise<void> {
    const timer = new AbortController();
    await this.limited(() => sleep(ms, undefined, timer)).finally(() => timer.abort());
  }

  /** Returns the stored text without parsing it. */
  get(key: string, type: "text" | (GetOptions & { type: "text" })): Promise<string | undefined>;
  /** Returns the value in the given encoding. The default is "json". */
  get<T = unknown>(key: string, type: ValueType | GetOptions): Promise<T | undefined>;
  /** Returns the value of a key, or undefined if the key is absent. */
  get<T = unknown>(key: string): Promise<T | undefined>;
  /** Returns the whole record, with its value as bytes. */
  get(key: Buffer, ...rest: Rest<CallOptions>): Promise<StoredRecord | undefined>;
  async get(key: string | Buffer, ...rest: any[]): Promise<unknown> {
    if (ArrayBuffer.isView(key)) return (await this.within(rest[0], rest[1]).read({ key })).record;
    const isType = typeof rest[0] === "string" && rest.length === 1;
    const { type, ...limits } = isType ? GET({ type: rest[0] }) : GET(rest[0], rest[1]);
    return decode((await this.within(limits).read({ key: utf8(key) })).record, type);
  }

  /** Like `get`, but with the revision, which `ifRevision` and `check` take. */
  async getEntry<T = unknown>(
    key: string,
    ...rest: Rest<GetOptions>
  ): Promise<Entry<T> | undefined> {
    const { type, ...limits } = GET(...rest);
    const { record } = await this.within(limits).read({ key: utf8(key) });
    return (
      record && serializable({ key, value: decode(record, type) as T, revision: record.revision })
    );
  }

  /** Only for the package: sends a GetRequest. */
  async read(fields: { key: Buffer; revision?: bigint }): Promise<GetResponse> {
    const request = GetRequest.create(fields);
    return this.send("get", (limits) =>
      this.space.read(KVService.get, request, (count) => partitionOf(request.key, count), limits),
    );
  }

  /** Creates or replaces a record, and returns its revision. */
  put(
    key: string,
    value: unknown,
    options?: PutOptions & { ifAbsent?: never; ifRevision?: never },
  ): Promise<bigint>;
  /** Writes only if the condition holds. Otherwise, the result is undefined. */
  put(key: string, value: unknown, options: PutOptions & Condition): Promise<bigint | undefined>;
  /** `bind` and the types of mocks use the last signature. */
  put(key: string, value: unknown, options?: PutOptions): Promise<bigint>;
  async put(key: string, value: unknown, ...rest: Rest<PutOptions & Condition>) {
    const given = PUT(...rest);
    const put = { key: utf8(key), value: encode(value, given.type), ...expiry(given) };
    const fields = { checks: checksOf(put.key, given), operations: [{ put }] };
    const result = await this.txn(fields, { timeoutMs: given.timeoutMs, signal: given.signal });
    return result.succeeded ? result.revision : undefined;
  }

  /** Returns whether the key was deleted. With `ifRevision`, it must have this revision. */
  async delete(name: string, ...rest: Rest<OptionsOf<typeof DELETE>>): Promise<boolean> {
    const [key, { ifRevision, ...limits }] = [utf8(name), DELETE(...rest)];
    const fields = { checks: checksOf(key, { ifRevision }), operations: [{ delete: { key } }] };
    const { succeeded, results } = await this.txn(fields, limits);
    return succeeded && results[0].delete!.deleted;
  }

  /** Deletes a key, and returns its value. Of several concurrent callers, only one gets it. */
  async getAndDelete<T = unknown>(key: string, ...rest: Rest<GetOptions>): Promise<T | undefined> {
    const { type, ...limits } = GET(...rest);
    const operations = [{ delete: { key: utf8(key), returnPrevious: true } }];
    return decode((await this.txn({ operations }, limits)).results[0].delete!.previous, type) as T;
  }

  /** Returns the entries with the prefix, or a page of them, in the order of their keys. */
  list<T = unknown>(options?: ListOptions): Promise<Page<T>>;
  /** Sends one ListRequest of the protocol, whose keys and values are bytes. */
  list<T extends DeepPartial<ListRequest>>(
    fields: T & Known<T, ListRequest>,
    options?: CallOptions,
  ): Promise<ListResponse>;
  async list(given?: any, further?: CallOptions): Promise<Page<unknown> | ListResponse> {
    if (isRequest(given)) {
      const request = ListRequest.create(given as ListRequest);
      checkMessage(given, request, "the list");
      const key = () => keyOfRange(request.range) ?? keyOfPrefix(request.prefix);
      return this.within(further).send("list", (limits) =>
        this.space.read(KVService.list, request, (count) => partitionOf(key(), count), limits),
      );
    }
    const { prefix = "", timeoutMs, signal, ...others } = LIST(given, further as never);
    const { page, isWhole } = paging(others);
    const request = { prefix: utf8(prefix), ...page, pageSize: isWhole ? Infinity : page.pageSize };
    const found = await this.within({ timeoutMs, signal }).listWhole(request);
    return { entries: found.records.map(entryOf), cursor: found.nextPageToken };
  }

  /** Only for patterns: returns `pageSize` records or all, in any number of messages. */
  listWhole(request: Request): Promise<ListResponse> {
    const end = performance.now() + this.timeoutMs;
    const reader = (kv: Kvorum) => (one: Request) => kv.list(one as ListRequest);
    return readList(request, reader(this), () => {
      if (this.limits?.end !== undefined) return reader(this);
      return reader(this.within({ timeoutMs: Math.max(Math.ceil(end - performance.now()), 1) }));
    });
  }

  /**
   * Yields all entries whose keys have the prefix, in their order. It reads one page after the
   * other, so it can see the changes that are made meanwhile. `timeoutMs` applies to each page.
   */
  async *scan<T = unknown>(given?: OptionsOf<typeof SCAN>): AsyncGenerator<Entry<T>, void> {
    const { prefix = "", reverse = false, ...limits } = SCAN(given);
    const request = { prefix: utf8(prefix), reverse, pageSize: SCAN_PAGE_SIZE, pageToken: "" };
    do {
      const page = await this.list(request, limits);
      yield* page.records.map(entryOf<T>);
      request.pageToken = page.nextPageToken;
    } while (request.pageToken);
  }

  /** The same as `get` with a text key. */
  async getJson<T>(key: string, ...rest: Rest<CallOptions>): Promise<T | undefined> {
    return decode(await this.get(utf8(key), ...rest)) as T;
  }

  /** The same as `put`. */
  putJson(key: string, value: unknown, options?: PutOptions): Promise<bigint> {
    return this.put(key, value, options);
  }

  /** Returns the changes of a key or a prefix, for `for await`. */
  watch<T = unknown>(options: WatchOptions): Watch<T> {
    return new Watch(this, this.connection.feeds, options);
  }

  /** Only for patterns: a watch that does not keep the program running. */
  watchInBackground<T>(options: WatchOptions): Watch<T> {
    return new Watch(this, this.connection.backgroundFeeds, options);
  }

  /** Begins checks and writes that take effect together, with `commit`. */
  atomic(): Atomic {
    return new Atomic(this);
  }

  /**
   * Runs the body, commits its writes, and returns its result. If something that it has read was
   * changed meanwhile, it runs again, so it should have no other effects. It has to use the store
   * through `txn`: other calls of this client throw, except those of caches and flags, and those in
   * `outsideTransaction`. `timeoutMs` is the time for all attempts. After the last one, the reason
   * is CONFLICT. The `signal` also ends the wait for a body, whose writes are then discarded.
   */
  async transaction<T>(
    body: (txn: Transaction) => T | Promise<T>,
    given?: OptionsOf<typeof TRANSACTION>,
  ): Promise<T> {
    const { attempts = DEFAULT_ATTEMPTS, timeoutMs = this.timeoutMs, signal } = TRANSACTION(given);
    const kv = this.within({ timeoutMs, signal });
    callable(body);
    refuseInBody(this.space);
    await kv.ready();
    return untilCommitted(kv, attempts, () => Transaction.attempt(kv, body));
  }

  /**
   * Sends a Transaction of the protocol. If a check does not hold, `succeeded` of the result is
   * false. A full store accepts it with `useHeadroom`, which is for writes that finish work.
   */
  async txn<T extends DeepPartial<Message>>(
    fields: T & Known<T, Message>,
    given?: OptionsOf<typeof TXN>,
  ): Promise<TransactionResult> {
    const { useHeadroom = false, repeats, ...limits } = TXN(given);
    const transaction: DeepPartial<Message> = fields;
    const request = TxnRequest.create({ transaction });
    checkMessage(transaction, request.transaction, "the transaction");
    if (repeats) REPEATED.add(request.transaction!);
    const steps = [...(transaction.operations ?? []), ...(transaction.otherwise ?? [])];
    const sent = [...request.transaction!.operations, ...request.transaction!.otherwise];
    for (const [position, step] of steps.entries()) {
      const { add, touch, rateLimit, deleteRange } = step;
      if (deleteRange && !deleteRange.range?.end?.length) {
        throw new RangeError("deleteRange without an end could delete all keys: use deletePrefix");
      }
      if (add && add.amount == null) throw new TypeError("add needs an amount");
      if (touch && touch.ttlMs == null) throw new TypeError("touch needs ttlMs: 0n for no expiry");
      if (rateLimit?.limits?.some((one) => one.cost == null && !one.reset && !one.adjustment)) {
        throw new TypeError("a rate limit needs a cost: usually 1n, or 0n to read its state");
      }
      this.indexedKeys.check(step);
      if (dropsEntries(step)) sent[position].put!.dropIndexEntries = true;
    }
    const isRead = steps.every((step) => step.get || step.list || step.getLease);
    return this.within(limits).send(request.transaction!, async (limits) => {
      if (!isRead) return this.space.write(request, useHeadroom, limits, this.leasing);
      const partition = (count: number) => partitionOfAll(request.transaction!, count);
      return (await this.space.read(KVService.txn, request, partition, limits)).result!;
    });
  }

  /** Deletes the keys with the prefix, up to 1,000 in each transaction. Returns their number. */
  async deletePrefix(prefix: string, ...rest: Rest<CallOptions>): Promise<number> {
    const [kv, deleteRange] = [this.within(...rest), { range: prefixRange(prefix), limit: 1000 }];
    for (let count = 0; ;) {
      const { results } = await kv.txn({ operations: [{ deleteRange }] }).catch((error) => {
        throw count ? Object.assign(error, { mayBeApplied: true }) : error;
      });
      count += Number(results[0].deleteRange!.deleted);
      if (!results[0].deleteRange!.more) return count;
    }
  }

  /**
   * Lets a key expire after `ttlMs` from now, and returns whether the key exists. Its value and its
   * revision do not change.
   */
  async touch(key: string, ttlMs: number, ...rest: Rest<CallOptions>): Promise<boolean> {
    const touch = { key: utf8(key), ttlMs: BigInt(TOUCH({ ttlMs }).ttlMs) };
    return (await this.within(...rest).txn({ operations: [{ touch }] })).results[0].touch!.touched;
  }

  /**
   * Returns the milliseconds until a key expires, by its TTL or its lease. The result is undefined
   * if the key does not expire, and 0 if it is absent. The value is not transferred.
   */
  async ttl(name: string, ...rest: Rest<CallOptions>): Promise<number | undefined> {
    const [kv, key] = [this.within(...rest), utf8(name)];
    if (!name) throw new RangeError("a key cannot be empty");
    const range = { start: key, end: Buffer.concat([key, Buffer.of(0)]) };
    // The end of a range cannot be longer than a key.
    const selection = key.length < MAX_KEY_BYTES ? { range } : { prefix: key };
    for (;;) {
      const { records, nowMs } = await kv.list({ ...selection, keysOnly: true });
      if (!records.length) return 0;
      const [{ expireTimeMs, lease }] = records;
      const leftMs = expireTimeMs ? Math.max(Number(expireTimeMs - nowMs), 0) : undefined;
      if (!lease) return leftMs;
      const operations = [{ getLease: { id: lease } }];
      const { succeeded, results } = await kv.txn({ checks: [{ key, lease }], operations });
      if (succeeded) return Math.min(Number(results[0].getLease!.remainingMs), leftMs ?? Infinity);
    }
  }

  /**
   * Throws a KvorumError unless a leader answers a read within the timeout. Any permission in the
   * namespace allows this call. It does not test the single partitions of a namespace.
   */
  async ping(...rest: Rest<CallOptions>): Promise<void> {
    const kv = this.within(...rest).timed();
    await kv.limited(async () => {
      await this.space.ready(kv.limits);
      await this.space.probe(this.space.within(kv.limits));
    });
  }

  /** Throws if the namespace does not suit a pattern whose keys belong together. */
  checkPattern(name: string, given?: OptionsOf<typeof PATTERN>): void {
    this.space.checkPattern(checkName(name), PATTERN(given).allowEviction ?? false);
  }

  /** A call that may wait behind one with a longer timeout needs a timer for its own. */
  private timed(): Kvorum {
    const needsTimer = this.longCalls.haveBegun && this.limits?.end === undefined;
    return needsTimer ? this.within({ timeoutMs: this.timeoutMs }) : this;
  }

  private send<T>(
    request: "get" | "list" | Message,
    call: (limits?: Limits) => Promise<T>,
  ): Promise<T> {
    refuseInBody(this.space);
    const { limits } = this.timed();
    limits?.check();
    return traced(request, this.namespace, () => call(limits));
  }
}
