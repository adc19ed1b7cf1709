// Reads and writes one namespace. Calls can run concurrently, and each write is applied once.
import { randomBytes } from "node:crypto";
import { Connection, KvorumError } from "./connection.js";
import { checkName, type Expiry, expiry, fromJson, prefixRange, toJson, utf8 } from "./encoding.js";
import type {
  DeepPartial,
  Transaction,
  TransactionResult,
} from "./generated/kvorumpb/v1/command.js";
import { GetRequest, KVService, ListRequest, TxnRequest } from "./generated/kvorumpb/v1/kv.js";
import { complete, type Options } from "./options.js";

/** Forbids fields that the message lacks. TypeScript itself does this only in object literals. */
type Known<T, Message> = T extends Buffer | string | number | bigint | boolean | undefined
  ? T
  : T extends (infer Item)[]
    ? Known<Item, Message extends (infer Element)[] ? Element : never>[]
    : { [K in keyof T]: K extends keyof Message ? Known<T[K], NonNullable<Message[K]>> : never };

export class Kvorum {
  private clientId?: Promise<bigint>;
  private sequence = 0n;
  /** The numbers of the writes that are in progress, in ascending order. */
  private readonly pending = new Set<bigint>();

  private constructor(
    private readonly connection: Connection,
    readonly namespace: string,
    readonly isPartitioned: boolean,
    readonly evicts: boolean,
  ) {}

  /** Connect once, and share the result in the whole program. */
  static async connect(given: Options = {}): Promise<Kvorum> {
    const options = complete(given);
    const connection = new Connection(options);
    const name = options.namespace || "default";
    try {
      const found = await connection.call(KVService.getNamespaces, () => ({
        name,
        linearizable: true,
      }));
      const [{ partitions, settings }] = found.namespaces;
      return new Kvorum(connection, name, partitions > 1, settings?.evict ?? false);
    } catch (error) {
      connection.close();
      throw error;
    }
  }

  close(): void {
    this.connection.close();
  }

  /** Returns the value of a key, or undefined if the key is absent. */
  async getJson<T>(key: string): Promise<T | undefined> {
    const record = await this.get(utf8(key));
    return record && fromJson<T>(record.value);
  }

  /** Creates or replaces a record, and returns its revision. */
  async putJson(key: string, value: unknown, options: Expiry = {}): Promise<bigint> {
    const put = { key: utf8(key), value: toJson(value), ...expiry(options) };
    return (await this.txn({ operations: [{ put }] })).revision;
  }

  /** Returns whether the key existed. */
  async delete(key: string): Promise<boolean> {
    const { results } = await this.txn({ operations: [{ delete: { key: utf8(key) } }] });
    return results[0].delete!.deleted;
  }

  /** Returns the whole record, with its value as bytes. */
  async get(key: Buffer) {
    const request = GetRequest.create({ namespace: this.namespace, key });
    return (await this.connection.call(KVService.get, () => request)).record;
  }

  async list<T extends DeepPartial<ListRequest>>(fields: T & Known<T, ListRequest>) {
    const given: DeepPartial<ListRequest> = fields;
    const request = ListRequest.create({ ...given, namespace: this.namespace });
    return this.connection.call(KVService.list, () => request);
  }

  /** Runs a transaction. If a check does not hold, `succeeded` of the result is false. */
  async txn<T extends DeepPartial<Transaction>>(fields: T & Known<T, Transaction>) {
    const transaction: DeepPartial<Transaction> = fields;
    const request = TxnRequest.create({ namespace: this.namespace, transaction });
    const steps = [...(transaction.operations ?? []), ...(transaction.otherwise ?? [])];
    if (steps.some(({ deleteRange }) => deleteRange && !deleteRange.range?.end?.length)) {
      throw new RangeError("deleteRange without an end could delete all keys: use deletePrefix");
    }
    const isRead = steps.every((step) => step.get || step.list);
    return isRead ? this.send(() => request) : this.write(request);
  }

  /** Deletes the keys with the prefix, up to 1,000 in each transaction. Returns their number. */
  async deletePrefix(prefix: string): Promise<number> {
    const deleteRange = { range: prefixRange(prefix), limit: 1000 };
    for (let count = 0; ;) {
      const { results } = await this.txn({ operations: [{ deleteRange }] });
      count += Number(results[0].deleteRange!.deleted);
      if (!results[0].deleteRange!.more) return count;
    }
  }

  /** Throws if the namespace does not suit a pattern whose keys belong together. */
  checkPattern(name: string, { allowEviction = false } = {}): void {
    checkName(name);
    if (this.isPartitioned && !/^[^{]*\{[^}]+\}/.test(name)) {
      throw new Error(`"${this.namespace}" has partitions, so use a hash tag: "{${name}}"`);
    }
    if (this.evicts && !allowEviction) {
      throw new Error(`"${this.namespace}" evicts records, but "${name}" must not lose any`);
    }
  }

  private async write(request: TxnRequest): Promise<TransactionResult> {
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
        });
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

  private async send(request: () => TxnRequest): Promise<TransactionResult> {
    return (await this.connection.call(KVService.txn, request)).result!;
  }
}
