// An exact counter of 64 bits.
import { integer, positive } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { KvorumError } from "../connection.js";
import { below, checkName, utf8 } from "../encoding.js";
import { checkArguments } from "../signatures.js";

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
    options: { of?: string; ttlMs?: number } = {},
  ) {
    checkArguments("new Counter", arguments);
    const { of, ttlMs } = options;
    const key = `counter:${checkName(name)}`;
    this.key = of === undefined ? utf8(key) : below(`${key}:`, of);
    this.ttlMs = ttlMs === undefined ? 0n : positive(ttlMs);
  }

  /**
   * Returns the new count, or fails with the reason OUT_OF_BOUNDS. In both cases, a counter that
   * exists without a TTL gets `ttlMs`.
   */
  async add(amount = 1n, options: { min?: bigint; max?: bigint } = {}): Promise<bigint> {
    [amount = 1n, options = {}] = checkArguments("Counter.add", arguments);
    const { min, max } = options;
    const { key, ttlMs } = this;
    const operations = [{ add: { key, amount: amount ?? 0n, min, max, ttlMs } }];
    const { results } = await this.kv.txn({ operations }).catch(async (error) => {
      const isRefused = error instanceof KvorumError && error.reason === "OUT_OF_BOUNDS";
      if (ttlMs && isRefused && !error.metadata.has_ttl) await this.ensureTtl();
      throw error;
    });
    const { value, hasTtl } = results[0].add!;
    if (ttlMs && !hasTtl) await this.ensureTtl();
    return value;
  }

  async get(): Promise<bigint> {
    checkArguments("Counter.get", arguments);
    return BigInt((await this.kv.get(this.key))?.value.toString() ?? 0);
  }

  /** Like `add`, but with numbers, which JSON has. A sum beyond 2^53 is stored, and then throws. */
  async addNumber(amount = 1, options: { min?: number; max?: number } = {}): Promise<number> {
    [amount = 1, options = {}] = checkArguments("Counter.addNumber", arguments);
    const [min, max] = [options.min, options.max].map((n) => (n === undefined ? n : integer(n)));
    return exact(await this.add(integer(amount), { min, max }));
  }

  /** Like `get`, but returns a number. Throws for a count beyond 2^53. */
  async getNumber(): Promise<number> {
    checkArguments("Counter.getNumber", arguments);
    return exact(await this.get());
  }

  /** An error must not hide the outcome of the addition. The next addition tries again. */
  private async ensureTtl(): Promise<void> {
    const record = await this.kv.get(this.key).catch(() => undefined);
    if (!record || record.expireTimeMs) return;
    const touch = { key: this.key, ttlMs: this.ttlMs };
    await this.kv.txn({ operations: [{ touch }] }).catch(() => {});
  }
}
