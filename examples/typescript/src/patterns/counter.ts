// An exact counter of 64 bits.
import type { Kvorum } from "../client.js";
import { below, checkName, positive, utf8 } from "../encoding.js";

export class Counter {
  private readonly key: Buffer;
  private readonly ttlMs: bigint;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    { of, ttlMs }: { of?: string; ttlMs?: number } = {},
  ) {
    const key = `counter:${checkName(name)}`;
    this.key = of === undefined ? utf8(key) : below(`${key}:`, of);
    this.ttlMs = ttlMs === undefined ? 0n : positive(ttlMs);
  }

  /** Returns the new count, or fails with the reason OUT_OF_BOUNDS. */
  async add(amount = 1n, { min, max }: { min?: bigint; max?: bigint } = {}): Promise<bigint> {
    const add = { key: this.key, amount, min, max, ttlMs: this.ttlMs };
    return (await this.kv.txn({ operations: [{ add }] })).results[0].add!.value;
  }

  async get(): Promise<bigint> {
    return BigInt((await this.kv.get(this.key))?.value.toString() ?? 0);
  }
}
