// The calls on which changes, transactions and watches are built. `Kvorum` implements them, and
// creates these objects, so their modules cannot import it.
import type { CallOptions } from "../base/arguments.js";
import type { Limits } from "../base/limits.js";
import type {
  DeepPartial,
  Record as StoredRecord,
  Transaction,
  TransactionResult,
} from "../generated/kvorumpb/v1/command.js";
import type { GetResponse, ListRequest, ListResponse } from "../generated/kvorumpb/v1/kv.js";
import type { Namespace } from "../transport/namespace.js";

/** Forbids fields that the message lacks. TypeScript itself does this only in object literals. */
export type Known<T, Message> = T extends Buffer | string | number | bigint | boolean | undefined
  ? T
  : T extends (infer Item)[]
    ? Known<Item, Message extends (infer Element)[] ? Element : never>[]
    : { [K in keyof T]: K extends keyof Message ? Known<T[K], NonNullable<Message[K]>> : never };

/** client.ts explains each member. */
export interface Store {
  readonly namespace: string;
  readonly space: Namespace;
  readonly timeoutMs: number;
  readonly limits?: Limits;
  readonly closing: AbortSignal;

  ready(): Promise<void>;
  within(options?: CallOptions): Store;
  limited<T>(work: () => Promise<T>): Promise<T>;
  pause(ms: number): Promise<void>;

  get(key: Buffer): Promise<StoredRecord | undefined>;
  read(fields: { key: Buffer; revision?: bigint }): Promise<GetResponse>;
  list(request: ListRequest): Promise<ListResponse>;
  txn<T extends DeepPartial<Transaction>>(
    fields: T & Known<T, Transaction>,
  ): Promise<TransactionResult>;
}
