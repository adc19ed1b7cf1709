// Reads and writes one namespace. Calls can run concurrently, and each write is applied once.
import { randomBytes } from "node:crypto";
import { checkOptions, optionsOf } from "./arguments.js";
import { type Call, Connection, KvorumError } from "./connection.js";
import { DerivedCalls } from "./derived-calls.js";
import {
  checkName,
  type Entry,
  entryOf,
  type Expiry,
  expiry,
  fromUtf8,
  type Paging,
  paging,
  prefixRange,
  toJson,
  utf8,
} from "./encoding.js";
import type {
  DeepPartial,
  Record as StoredRecord,
  Transaction,
  TransactionResult,
} from "./generated/kvorumpb/v1/command.js";
import {
  GetRequest,
  KVService,
  ListRequest,
  type ListResponse,
  TxnRequest,
} from "./generated/kvorumpb/v1/kv.js";
import { IndexedKeys } from "./indexed-keys.js";
import { complete, type Options } from "./options.js";
import { isObject } from "./rules.js";
import { checkArguments, isListOptions, isTimeLimit } from "./signatures.js";
import { traced } from "./tracing.js";
import { type Turn, WriteOrder } from "./write-order.js";

/** Forbids fields that the message lacks. TypeScript itself does this only in object literals. */
type Known<T, Message> = T extends Buffer | string | number | bigint | boolean | undefined
  ? T
  : T extends (infer Item)[]
    ? Known<Item, Message extends (infer Element)[] ? Element : never>[]
    : { [K in keyof T]: K extends keyof Message ? Known<T[K], NonNullable<Message[K]>> : never };

/** The last page has an empty cursor. Other pages can be shorter than their limit too. */
export type Page<T> = { entries: Entry<T>[]; cursor: string };
/** One of the fields is required, because `list({})` is a ListRequest. */
export type ListOptions = Paging & { prefix?: string } & (
    | { prefix: string }
    | { limit: number | undefined }
    | { cursor: string | undefined }
  );

/** As in Python, "text" is the stored UTF-8 itself, without the quotation marks of JSON. */
type ValueType = "json" | "text";
type PutOptions = Expiry & { type?: ValueType };
/** The revision with which the key was last written, or its text. An absent key has 0n. */
type IfRevision = { ifRevision?: bigint | string };
type Condition = IfRevision & { ifAbsent?: boolean };

/** `scan` reads this many entries at a time. */
const SCAN_PAGE_SIZE = 1000;

function checksOf(key: Buffer, { ifAbsent, ifRevision }: Condition) {
  if (ifAbsent && ifRevision !== undefined)
    throw new TypeError("give either ifAbsent or ifRevision");
  if (ifAbsent) return [{ key, exists: false }];
  return ifRevision === undefined ? [] : [{ key, revision: BigInt(ifRevision) }];
}

export class Kvorum extends DerivedCalls {
  /** Only for `Collection`. */
  readonly indexedKeys = new IndexedKeys();
  private clientId?: Promise<bigint>;
  private sequence = 0n;
  /** The numbers of the writes that are in progress, in ascending order. */
  private readonly pending = new Set<bigint>();
  private readonly order = new WriteOrder();
  /** The kind of the namespace. Undefined until a node has told it. */
  private kind?: { isPartitioned: boolean; evicts: boolean };
  private lookup?: Promise<void>;
  /** The patterns that were created before `kind` was known, and whether they allow eviction. */
  private readonly unchecked = new Map<string, boolean>();

  private constructor(
    private readonly connection: Connection,
    readonly namespace: string,
  ) {
    super();
  }

  /** Connect once, and share the result in the whole program. */
  // biome-ignore lint/correctness/noUnusedFunctionParameters: `arguments` passes it on.
  static async connect(given: Options = {}): Promise<Kvorum> {
    const kv = Kvorum.open(...arguments);
    try {
      await kv.ready();
      return kv;
    } catch (error) {
      await kv.close();
      throw error;
    }
  }

  /** Like `connect`, but the first call connects. A program can thus start during an outage. */
  static open(given: Options = {}): Kvorum {
    [given = {}] = checkArguments("Kvorum", arguments);
    const options = complete(given);
    const kv = new Kvorum(new Connection(options), options.namespace || "default");
    if (options.circuitBreaker) kv.connection.guard((call) => kv.probe(call));
    return kv;
  }

  /** Connects if necessary. Throws if the namespace does not suit a pattern from before that. */
  async ready(): Promise<void> {
    checkArguments("Kvorum.ready", arguments);
    this.connection.checkOpen();
    if (!this.kind) {
      const call: Call = (...given) => this.connection.call(...given);
      await (this.lookup ??= this.lookUp(call).finally(() => (this.lookup = undefined)));
    }
    for (const [name, allowEviction] of this.unchecked) this.checkPattern(name, { allowEviction });
    this.unchecked.clear();
  }

  /** False until the client has connected. */
  get isPartitioned(): boolean {
    return this.kind?.isPartitioned ?? false;
  }

  /** False until the client has connected. */
  get evicts(): boolean {
    return this.kind?.evicts ?? false;
  }

  /** After `timeoutMs`, the calls that have not finished throw an error with the reason CLOSED. */
  close(options: { timeoutMs?: number }): Promise<void>;
  /** Refuses new calls, lets the started ones finish, and then disconnects. It never fails. */
  close(): Promise<void>;
  // The default keeps `length` at 0. Jest and Mocha wait for a callback if a hook has a parameter.
  close(options: unknown = undefined): Promise<void> {
    const [given] = checkArguments(isObject(options) ? "close" : "Kvorum.close", arguments);
    return this.connection.close(isTimeLimit(given?.timeoutMs) ? given.timeoutMs : undefined);
  }

  /** Returns the stored text without parsing it. */
  get(key: string, type: "text" | { type: "text" }): Promise<string | undefined>;
  /** Returns the value in the given encoding. The default is "json". */
  get<T = unknown>(key: string, type: ValueType | { type?: ValueType }): Promise<T | undefined>;
  /** Returns the value of a key, or undefined if the key is absent. */
  get<T = unknown>(key: string): Promise<T | undefined>;
  /** Returns the whole record, with its value as bytes. */
  get(key: Buffer): Promise<StoredRecord | undefined>;
  async get(key: string | Buffer, given?: ValueType | { type?: ValueType }): Promise<unknown> {
    [, given] = checkArguments("Kvorum.get", arguments);
    const options = typeof given === "string" ? { type: given } : optionsOf(given);
    if (typeof key === "string") {
      if (options.type !== "text") return this.getJson(key);
      const record = await this.get(utf8(key));
      return record && fromUtf8(record.value);
    }
    checkOptions(options, []);
    const request = GetRequest.create({ namespace: this.namespace, key });
    return traced("get", this.namespace, async () => {
      await this.ready();
      return (await this.connection.call(KVService.get, () => request)).record;
    });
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
  async put(key: string, value: unknown, options: PutOptions & Condition = {}) {
    [, , options = {}] = checkArguments("Kvorum.put", arguments);
    const data = options.type === "text" ? utf8(value as string) : toJson(value);
    const put = {
      key: utf8(key),
      value: data,
      ...expiry(options, "type", "ifAbsent", "ifRevision"),
    };
    const result = await this.txn({ checks: checksOf(put.key, options), operations: [{ put }] });
    return result.succeeded ? result.revision : undefined;
  }

  /** Deletes the key only if it has this revision. Returns whether it was deleted. */
  delete(key: string, options: IfRevision): Promise<boolean>;
  /** Returns whether the key existed. */
  delete(key: string): Promise<boolean>;
  async delete(name: string, options?: IfRevision): Promise<boolean> {
    [, options] = checkArguments("Kvorum.delete", arguments);
    const key = utf8(name);
    const checks = checksOf(key, optionsOf(options));
    const { succeeded, results } = await this.txn({ checks, operations: [{ delete: { key } }] });
    return succeeded && results[0].delete!.deleted;
  }

  /** Returns a page of the keys with the prefix and their values, in the order of the keys. */
  list<T = unknown>(options?: ListOptions): Promise<Page<T>>;
  /** Sends a ListRequest of the protocol, whose keys and values are bytes. */
  list<T extends DeepPartial<ListRequest>>(
    fields: T & Known<T, ListRequest>,
  ): Promise<ListResponse>;
  async list(given: ListOptions | DeepPartial<ListRequest> = { prefix: "" }) {
    [given = { prefix: "" }] = checkArguments("Kvorum.list", arguments);
    if (!isListOptions(given)) {
      const fields = given as DeepPartial<ListRequest>;
      const request = ListRequest.create({ ...fields, namespace: this.namespace });
      return traced("list", this.namespace, async () => {
        await this.ready();
        return this.connection.call(KVService.list, () => request);
      });
    }
    const options = given as ListOptions;
    const prefix = utf8(options.prefix ?? "");
    const found: ListResponse = await this.list({ prefix, ...paging(options, "prefix") });
    return { entries: found.records.map(entryOf), cursor: found.nextPageToken };
  }

  /**
   * Yields all entries whose keys have the prefix, in their order. It reads one page after
   * the other, so it can see the changes that are made meanwhile.
   */
  scan<T = unknown>(
    options: { prefix?: string; reverse?: boolean } = {},
  ): AsyncGenerator<Entry<T>, void> {
    [options = {}] = checkArguments("Kvorum.scan", arguments);
    return this.entries(options.prefix, options.reverse);
  }

  /** The same as `get` with a text key. */
  async getJson<T>(key: string): Promise<T | undefined> {
    checkArguments("Kvorum.getJson", arguments);
    const record = await this.get(utf8(key));
    return record && entryOf<T>(record).value;
  }

  /** The same as `put`. */
  async putJson(key: string, value: unknown, options: Expiry = {}): Promise<bigint> {
    [, , options] = checkArguments("Kvorum.putJson", arguments);
    return this.put(key, value, options);
  }

  /**
   * Runs a transaction. If a check does not hold, `succeeded` of the result is false. A full store
   * accepts it with `useHeadroom`, which is for writes that finish work or withdraw something.
   */
  async txn<T extends DeepPartial<Transaction>>(
    fields: T & Known<T, Transaction>,
    options: { useHeadroom?: boolean } = {},
  ) {
    checkArguments("Kvorum.txn", arguments);
    const useHeadroom = Boolean(options?.useHeadroom);
    const transaction: DeepPartial<Transaction> = fields;
    const request = TxnRequest.create({ namespace: this.namespace, transaction });
    const steps = [...(transaction.operations ?? []), ...(transaction.otherwise ?? [])];
    if (steps.some(({ deleteRange }) => deleteRange && !deleteRange.range?.end?.length)) {
      throw new RangeError("deleteRange without an end could delete all keys: use deletePrefix");
    }
    for (const { add, touch, rateLimit } of steps) {
      if (add && add.amount == null) throw new TypeError("add needs an amount");
      if (touch && touch.ttlMs == null) throw new TypeError("touch needs ttlMs: 0n for no expiry");
      if (rateLimit?.limits?.some(({ cost, reset }) => cost == null && !reset)) {
        throw new TypeError("a rate limit needs a cost: usually 1n, or 0n to read its state");
      }
    }
    for (const step of steps) this.indexedKeys.check(step);
    const isRead = steps.every((step) => step.get || step.list || step.getLease);
    return traced(request.transaction!, this.namespace, async () => {
      if (!isRead) return this.writeInOrder(request, useHeadroom);
      await this.ready();
      return this.send(() => request);
    });
  }

  /** Deletes the keys with the prefix, up to 1,000 in each transaction. Returns their number. */
  async deletePrefix(prefix: string): Promise<number> {
    checkArguments("Kvorum.deletePrefix", arguments);
    const deleteRange = { range: prefixRange(prefix), limit: 1000 };
    for (let count = 0; ; ) {
      const { results } = await this.txn({ operations: [{ deleteRange }] });
      count += Number(results[0].deleteRange!.deleted);
      if (!results[0].deleteRange!.more) return count;
    }
  }

  /** Throws if the namespace does not suit a pattern whose keys belong together. */
  checkPattern(name: string, options: { allowEviction?: boolean } = {}): void {
    checkArguments("Kvorum.checkPattern", arguments);
    const allowEviction = Boolean(options?.allowEviction);
    checkName(name);
    if (!this.kind) this.unchecked.set(name, allowEviction && (this.unchecked.get(name) ?? true));
    if (this.isPartitioned && !/^[^{]*\{[^}]+\}/.test(name)) {
      throw new Error(`"${this.namespace}" has partitions, so use a hash tag: "{${name}}"`);
    }
    if (this.evicts && !allowEviction) {
      throw new Error(`"${this.namespace}" evicts records, but "${name}" must not lose any`);
    }
  }

  protected async askLeader(): Promise<unknown> {
    await this.ready();
    return this.probe((...given) => this.connection.call(...given));
  }

  private async *entries<T>(prefix?: string, reverse?: boolean): AsyncGenerator<Entry<T>, void> {
    let cursor = "";
    do {
      const page = await this.list<T>({ prefix, reverse, cursor, limit: SCAN_PAGE_SIZE });
      yield* page.entries;
      cursor = page.cursor;
    } while (cursor);
  }

  private async lookUp(call: Call): Promise<void> {
    const ask = (linearizable: boolean) =>
      call(KVService.getNamespaces, () => ({ name: this.namespace, linearizable }));
    const found = await ask(true).catch((error) => {
      if (!isRefusal(error, "INVALID_ARGUMENT")) throw error;
      return ask(false); // Nodes of 0.2.0 do not know the field.
    });
    const [{ partitions, settings }] = found.namespaces;
    this.kind ??= { isPartitioned: partitions > 1, evicts: settings?.evict ?? false };
  }

  /** Reads only the revision, which any permission in the namespace allows. */
  private probe(call: Call): Promise<unknown> {
    // A list needs all partitions, so one without a leader would keep the others from being used.
    if (!this.kind || this.isPartitioned) return this.lookUp(call);
    const range = { start: Buffer.of(0), end: Buffer.of(0) };
    return call(KVService.list, () => ListRequest.create({ namespace: this.namespace, range }));
  }

  private async writeInOrder(request: TxnRequest, useHeadroom: boolean) {
    const turn = this.order.begin(request.transaction!);
    try {
      await this.ready();
      return await this.write(request, turn);
    } catch (refusal) {
      if (!useHeadroom || !isRefusal(refusal, "QUOTA_EXCEEDED")) throw refusal;
      // The first request lacks the field, because nodes up to 0.7.0 refuse it.
      return await this.write({ ...request, useHeadroom }, turn).catch((error) => {
        throw isRefusal(error, "INVALID_ARGUMENT") ? refusal : error;
      });
    } finally {
      this.order.end(turn);
    }
  }

  private async write(request: TxnRequest, turn: Turn): Promise<TransactionResult> {
    for (;;) {
      const registration = (this.clientId ??= this.register());
      const clientId = await registration;
      // The write gets its number when it is first sent, because the cluster limits how many
      // numbers a client has open.
      let sequence = 0n;
      try {
        return await this.send(() => {
          sequence ||= ++this.sequence;
          // A node refuses an acknowledged write. `sequence - 1` may still be on its way.
          const [oldest] = this.pending.add(sequence);
          return { ...request, origin: { clientId, sequence, acknowledged: oldest - 1n } };
        }, turn);
      } catch (error) {
        if (!(error instanceof KvorumError && error.reason === "CLIENT_FORGOTTEN")) throw error;
        if (this.clientId === registration) this.clientId = undefined;
        if (error.mayBeApplied) throw error;
      } finally {
        this.pending.delete(sequence);
      }
    }
  }

  private async register(): Promise<bigint> {
    let clientId = 0n;
    try {
      await this.connection.call(KVService.registerClient, () => {
        clientId = randomBytes(8).readBigUInt64BE(); // Each attempt needs a new ID: see Origin.
        return { namespace: this.namespace, clientId };
      });
      return clientId;
    } catch (error) {
      this.clientId = undefined;
      throw error;
    }
  }

  private async send(request: () => TxnRequest, turn?: Turn): Promise<TransactionResult> {
    return (await this.connection.call(KVService.txn, request, turn)).result!;
  }
}

function isRefusal(error: unknown, reason: string): boolean {
  return error instanceof KvorumError && error.reason === reason && !error.mayBeApplied;
}
