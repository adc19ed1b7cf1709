// Values that expire by the clock of the cluster.
import {
  type CallOptions,
  type OptionsOf,
  options,
  positive,
  type Rest,
  required,
} from "../base/arguments.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { below, checkName, decode, escapePart, toJson, utf8 } from "../base/encoding.js";

const OPTIONS = options({ ttlMs: required(positive) });

export class Expiring<T> {
  private readonly prefix: string;
  private readonly ttlMs: bigint;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    given: OptionsOf<typeof OPTIONS>,
  ) {
    checkClient(kv);
    this.prefix = `expiring:${checkName(name)}:`;
    this.ttlMs = BigInt(OPTIONS(given).ttlMs);
  }

  async put(id: string, value: T, ...rest: Rest<CallOptions>): Promise<void> {
    const put = {
      key: utf8(this.prefix + escapePart(id)),
      value: toJson(value),
      ttlMs: this.ttlMs,
    };
    await this.kv.within(...rest).txn({ operations: [{ put }] });
  }

  async get(id: string, ...rest: Rest<CallOptions>): Promise<T | undefined> {
    return decode(await this.kv.get(below(this.prefix, id), ...rest)) as T;
  }

  /** Returns the value, and deletes it. Of several concurrent callers, only one gets it. */
  async getAndDelete(id: string, ...rest: Rest<CallOptions>): Promise<T | undefined> {
    return this.kv.within(...rest).getAndDelete(`${below(this.prefix, id)}`);
  }

  /** Returns whether the value existed. */
  async delete(id: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    return this.kv.within(...rest).delete(`${below(this.prefix, id)}`);
  }

  /** Restarts the TTL. Returns false if the value is absent. */
  async touch(id: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    return this.kv.touch(`${below(this.prefix, id)}`, Number(this.ttlMs), ...rest);
  }
}
