// Values that expire by the clock of the cluster.
import { positive } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { below, checkName, escapePart, fromJson, toJson, utf8 } from "../encoding.js";
import { checkArguments } from "../signatures.js";

export class Expiring<T> {
  private readonly prefix: string;
  private readonly ttlMs: bigint;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    options: { ttlMs: number },
  ) {
    checkArguments("new Expiring", arguments);
    this.prefix = `expiring:${checkName(name)}:`;
    this.ttlMs = positive(options.ttlMs);
  }

  async put(id: string, value: T): Promise<void> {
    checkArguments("Expiring.put", arguments);
    const key = utf8(this.prefix + escapePart(id));
    await this.kv.txn({ operations: [{ put: { key, value: toJson(value), ttlMs: this.ttlMs } }] });
  }

  async get(id: string): Promise<T | undefined> {
    checkArguments("Expiring.get", arguments);
    const record = await this.kv.get(below(this.prefix, id));
    return record && fromJson<T>(record.value);
  }

  /** Returns whether the value existed. */
  async delete(id: string): Promise<boolean> {
    checkArguments("Expiring.delete", arguments);
    return this.kv.delete(below(this.prefix, id).toString());
  }

  /** Restarts the TTL. Returns false if the value is absent. */
  async touch(id: string): Promise<boolean> {
    checkArguments("Expiring.touch", arguments);
    const touch = { key: below(this.prefix, id), ttlMs: this.ttlMs };
    return (await this.kv.txn({ operations: [{ touch }] })).results[0].touch!.touched;
  }
}
