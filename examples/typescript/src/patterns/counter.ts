// An exact counter of 64 bits.
import type { Kvorum } from "../client.js";
import { KvorumError } from "../connection.js";
import { below, checkName, checkOptions, positive, utf8 } from "../encoding.js";

export class Counter {
  private readonly key: Buffer;
  private readonly ttlMs: bigint;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    options: { of?: string; ttlMs?: number } = {},
  ) {
    const { of, ttlMs } = checkOptions(options, ["of", "ttlMs"]);
    const key = `counter:${checkName(name)}`;
    this.key = of === undefined ? utf8(key) : below(`${key}:`, of);
    this.ttlMs = ttlMs === undefined ? 0n : positive(ttlMs);
  }

  /**
   * Returns the new count, or fails with the reason OUT_OF_BOUNDS. In both cases, a counter that
   * exists without a TTL gets `ttlMs`.
   */
  async add(amount = 1n, options: { min?: bigint; max?: bigint } = {}): Promise<bigint> {
    const { min, max } = checkOptions(options, ["min", "max"]);
    const { key, ttlMs } = this;
    const operations = [{ add: { key, amount, min, max, ttlMs } }];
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
    return BigInt((await this.kv.get(this.key))?.value.toString() ?? 0);
  }

  /** An error must not hide the outcome of the addition. The next addition tries again. */
  private async ensureTtl(): Promise<void> {
    const record = await this.kv.get(this.key).catch(() => undefined);
    if (!record || record.expireTimeMs) return;
    const touch = { key: this.key, ttlMs: this.ttlMs };
    await this.kv.txn({ operations: [{ touch }] }).catch(() => {});
  }
}
