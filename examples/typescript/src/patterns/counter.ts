// An exact counter of 64 bits.
import { status } from "@grpc/grpc-js";
import type { Kvorum } from "../client.js";
import { KvorumError, refusal } from "../connection.js";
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
    const add = { key, amount, min, max, ttlMs };
    if (!ttlMs) return (await this.kv.txn({ operations: [{ add }] })).results[0].add!.value;
    // A failed transaction does not return the record. A step of 1 need not fail, because
    // saturation adds all of it or nothing.
    const saturate = (amount === 1n ? max : amount === -1n ? min : undefined) !== undefined;
    const operations = [{ add: { ...add, saturate } }, { get: { key } }];
    const { results } = await this.kv.txn({ operations }).catch(async (error) => {
      if (error instanceof KvorumError && error.reason === "OUT_OF_BOUNDS") {
        await this.ensureTtl(await this.kv.get(key).catch(() => undefined));
      }
      throw error;
    });
    await this.ensureTtl(results[1].get!.record);
    const { value, applied } = results[0].add!;
    if (!saturate || applied) return value;
    const error = refusal(status.OUT_OF_RANGE, `adding ${amount} to ${value} would cross a bound`);
    const metadata = { operation: "0", value: `${value}` };
    throw Object.assign(error, { reason: "OUT_OF_BOUNDS", metadata });
  }

  async get(): Promise<bigint> {
    return BigInt((await this.kv.get(this.key))?.value.toString() ?? 0);
  }

  /** An error must not hide the outcome of the addition. The next addition tries again. */
  private async ensureTtl(record?: { expireTimeMs: bigint }): Promise<void> {
    if (!record || record.expireTimeMs) return;
    const touch = { key: this.key, ttlMs: this.ttlMs };
    await this.kv.txn({ operations: [{ touch }] }).catch(() => {});
  }
}
