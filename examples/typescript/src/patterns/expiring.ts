// Values that expire by the clock of the cluster.
import { checkOptions, positive } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { below, checkName, escapePart, fromJson, toJson, utf8 } from "../encoding.js";

export class Expiring<T> {
  private readonly prefix: string;
  private readonly ttlMs: bigint;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    options: { ttlMs: number },
  ) {
    this.prefix = `expiring:${checkName(name)}:`;
    this.ttlMs = positive(checkOptions(options, ["ttlMs"]).ttlMs);
  }

  async put(id: string, value: T): Promise<void> {
    const key = utf8(this.prefix + escapePart(id));
    await this.kv.txn({ operations: [{ put: { key, value: toJson(value), ttlMs: this.ttlMs } }] });
  }

  async get(id: string): Promise<T | undefined> {
    const record = await this.kv.get(below(this.prefix, id));
    return record && fromJson<T>(record.value);
  }

  /** Returns whether the value existed. */
  async delete(id: string): Promise<boolean> {
    return this.kv.delete(below(this.prefix, id).toString());
  }

  /** Restarts the TTL. Returns false if the value is absent. */
  async touch(id: string): Promise<boolean> {
    const touch = { key: below(this.prefix, id), ttlMs: this.ttlMs };
    return (await this.kv.txn({ operations: [{ touch }] })).results[0].touch!.touched;
  }
}
