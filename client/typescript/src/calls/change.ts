// The writes that `kv.atomic()` and `kv.transaction()` collect, and their commit.
import { isDeepStrictEqual } from "node:util";
import { expecting, int64, type OptionsOf, options, positive } from "../base/arguments.js";
import type { Store } from "./store.js";
import { EXPIRY, encode, expiry, utf8, valueType } from "../base/encoding.js";
import { clientError, type KvorumError } from "../base/errors.js";
import type {
  Check,
  DeepPartial,
  Operation,
  OperationResult,
  TransactionResult,
} from "../generated/kvorumpb/v1/command.js";
import { textOf } from "../base/partitions.js";

const PUT = options({ ...EXPIRY.fields, type: valueType });
export const BOUNDS = options({ min: int64, max: int64 });
const ADD = options({ ...BOUNDS.fields, /** It applies if the key is absent. */ ttlMs: positive });

/** What a pattern adds to a change. `kv` has the limits of the commit. */
export interface Part {
  checks?: DeepPartial<Check>[];
  operations?: DeepPartial<Operation>[];
  /**
   * Completes the operations before the commit, and returns the check under which they are right.
   * If that check fails, the caller sees no conflict: this function and the commit run again.
   */
  guard?(kv: Store): Promise<{ key: Buffer; revision: bigint }>;
  /** Returns true if it has removed the cause of this error. The commit then runs again. */
  recover?(kv: Store, error: unknown): Promise<boolean>;
  /** Gets the result of an operation, or the error of the commit. */
  after?(kv: Store, result?: OperationResult, error?: unknown): Promise<void>;
}

type Write = { operation: DeepPartial<Operation>; part: Part };

/** Returns the fields of an addition for these bounds. */
export const boundsOf = ({ min, max }: OptionsOf<typeof BOUNDS>) => ({
  min: min === undefined ? min : BigInt(min),
  max: max === undefined ? max : BigInt(max),
});

/** Returns the fields of a put that replaces this write, and has to keep the TTL after it. */
function expiryAfter({ put, add }: DeepPartial<Operation>) {
  if (put) return { keepTtl: put.keepTtl, ttlMs: put.ttlMs };
  return add ? { ttlMs: add.ttlMs } : { keepTtl: false };
}

/** Writes that take effect at one revision, or not at all. They need no round trip of their own. */
export abstract class Change {
  protected readonly checks: DeepPartial<Check>[] = [];
  /** By the key that they write. Other operations are their own key. */
  protected readonly writes = new Map<string | object, Write>();
  protected isOpen = true;

  constructor(protected readonly kv: Store) {}

  put(key: string, value: unknown, given?: OptionsOf<typeof PUT>): this {
    const { type, ...ttl } = PUT(given);
    const put = { key: utf8(key), value: encode(value, type), ...expiry(ttl) };
    return this.include(this.kv, { operations: [{ put }] });
  }

  delete(key: string): this {
    return this.include(this.kv, { operations: [{ delete: { key: utf8(key) } }] });
  }

  /** Adds to an integer. If the sum would leave its bounds, the commit fails with OUT_OF_BOUNDS. */
  add(key: string, amount: number | bigint = 1, given?: OptionsOf<typeof ADD>): this {
    const { ttlMs = 0, ...bounds } = ADD(given);
    const add = {
      key: utf8(key),
      amount: int64(amount),
      ttlMs: BigInt(ttlMs),
      ...boundsOf(bounds),
    };
    return this.include(this.kv, { operations: [{ add }] });
  }

  /** Only for patterns. `owner` is the client of the pattern. */
  include(owner: Store, part: Part): this {
    this.checkOpen();
    if (owner.namespace !== this.kv.namespace) {
      throw new TypeError(
        `the pattern uses the namespace "${owner.namespace}", but the transaction uses ` +
          `"${this.kv.namespace}": create both from the same client`,
      );
    }
    const writes = (part.operations ?? []).map((operation) => {
      const key = (operation.put ?? operation.delete ?? operation.add ?? operation.touch)?.key;
      const earlier = key && this.writes.get(textOf(key))?.operation;
      const isRepeated = earlier && !operation.add && isDeepStrictEqual(earlier, operation);
      if (earlier && !isRepeated && !this.mayReplace(operation)) {
        throw new TypeError(`the transaction has already written "${key}": combine both writes`);
      }
      if (earlier && operation.put?.keepTtl) Object.assign(operation.put, expiryAfter(earlier));
      return [key ? textOf(key) : operation, { operation, part }] as const;
    });
    for (const [key, write] of writes) this.writes.set(key, write);
    this.checks.push(...(part.checks ?? []));
    return this;
  }

  protected abstract mayReplace(later: DeepPartial<Operation>): boolean;

  protected checkOpen(): void {
    if (!this.isOpen) throw new TypeError("this transaction has ended: begin a new one");
  }

  /** Returns the result, in which only one of `checks` can have failed. */
  protected async send(kv: Store): Promise<TransactionResult> {
    const writes = [...this.writes.values()];
    const operations = writes.map(({ operation }) => operation);
    for (;;) {
      const guards = new Map<string, DeepPartial<Check>>();
      for (const { part } of writes) {
        const guard = part.guard && (await part.guard(kv));
        if (guard) guards.set(`${guard.revision} ${guard.key}`, guard);
      }
      const checks = [...this.checks, ...guards.values()];
      const result = await kv.txn({ checks, operations }).catch(async (error) => {
        for (const { part } of writes) if (await part.recover?.(kv, error)) return undefined;
        for (const { part } of writes) await part.after?.(kv, undefined, error);
        throw error;
      });
      if (!result) continue;
      for (const [i, one] of result.results.entries()) await writes[i].part.after?.(kv, one);
      if (result.succeeded || result.failedCheck! < this.checks.length) return result;
    }
  }

  protected conflict({ failedCheck }: TransactionResult): KvorumError {
    const { key, range } = this.checks[failedCheck!];
    return conflict(`${range?.start ?? key}`);
  }
}

export const conflict = (key: string) =>
  clientError("CONFLICT", `the check of "${key}" did not hold, so nothing was written`, {
    metadata: { key },
  });

const checkChange = expecting<Change>("a result of kv.atomic(), or txn", (one) => one?.include);

/** Adds the part of a pattern to a change. */
export const include = (change: Change, kv: Store, part: Part): void =>
  void checkChange(change).include(kv, part);
