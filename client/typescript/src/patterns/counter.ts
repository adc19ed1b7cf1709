// An exact counter of 64 bits.
import {
  CALL,
  type CallOptions,
  checkText,
  defined,
  int64,
  integer,
  type OptionsOf,
  options,
  positive,
  type Rest,
} from "../base/arguments.js";
import { BOUNDS, boundsOf, type Change, include, type Part } from "../calls/change.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { below, checkName, utf8 } from "../base/encoding.js";
import { hasReason } from "../base/errors.js";
import { checkTransaction, type Transaction } from "../calls/transaction.js";

const OPTIONS = options({
  /** Each ID has its own count. */
  of: defined((id: string) => checkText(id, "an ID")),
  ttlMs: positive,
});
const ADD = options({ ...BOUNDS.fields, ...CALL.fields });
type Bounds = OptionsOf<typeof BOUNDS>;

const countOf = (record?: { value: Buffer }) => BigInt(record?.value.toString() ?? 0);

function exact(count: bigint): number {
  if (Number.isSafeInteger(Number(count))) return Number(count);
  throw new RangeError(`the count is now ${count}, which is beyond 2^53: use add and get`);
}

export class Counter {
  private readonly key: Buffer;
  private readonly ttlMs: bigint;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    given?: OptionsOf<typeof OPTIONS>,
  ) {
    checkClient(kv);
    const { of, ttlMs = 0 } = OPTIONS(given);
    const key = `counter:${checkName(name)}`;
    this.key = of === undefined ? utf8(key) : below(`${key}:`, of);
    this.ttlMs = BigInt(ttlMs);
  }

  /**
   * Returns the new count, or fails with the reason OUT_OF_BOUNDS. In both cases, a counter that
   * exists without a TTL gets `ttlMs`.
   */
  async add(amount = 1n, ...rest: Rest<OptionsOf<typeof ADD>>): Promise<bigint> {
    const { min, max, ...limits } = ADD(...rest);
    const [kv, { operations, after }] = [this.kv.within(limits), this.adding(amount, { min, max })];
    const { results } = await kv.txn({ operations }).catch(async (error) => {
      await after(kv, undefined, error);
      throw error;
    });
    await after(kv, results[0]);
    return results[0].add!.value;
  }

  async get(...rest: Rest<CallOptions>): Promise<bigint> {
    return countOf(await this.kv.get(this.key, ...rest));
  }

  /** Like `add`, but with numbers, which JSON has. A sum beyond 2^53 is stored, and then throws. */
  async addNumber(amount = 1, ...rest: Rest<OptionsOf<typeof ADD>>): Promise<number> {
    return exact(await this.add(integer(amount), ...rest));
  }

  /** Like `get`, but returns a number. Throws for a count beyond 2^53. */
  async getNumber(...rest: Rest<CallOptions>): Promise<number> {
    return exact(await this.get(...rest));
  }

  /** Adds with the commit. If the count would leave its bounds, the whole commit fails. */
  addTo(change: Change, amount: number | bigint = 1, bounds?: Bounds): void {
    include(change, this.kv, this.adding(amount, BOUNDS(bounds)));
  }

  /** Reads the count before `addTo`. If it changes before the commit, the body runs again. */
  async getFrom(txn: Transaction): Promise<number> {
    include(checkTransaction(txn), this.kv, {});
    return exact(countOf(await txn.get(this.key)));
  }

  private adding(amount: number | bigint, bounds: Bounds) {
    const { key, ttlMs } = this;
    const after: Part["after"] = async (kv, result, error) => {
      const isRefused = hasReason(error, "OUT_OF_BOUNDS") && !error.metadata.has_ttl;
      if (!ttlMs || (result ? result.add!.hasTtl : !isRefused)) return;
      // An error must not hide the outcome of the addition. The next addition tries again.
      const record = await kv.get(key).catch(() => undefined);
      if (!record || record.expireTimeMs) return;
      await kv.txn({ operations: [{ touch: { key, ttlMs } }] }).catch(() => {});
    };
    const add = { key, amount: int64(amount), ttlMs, ...boundsOf(bounds) };
    return { operations: [{ add }], after };
  }
}
