// The calls of Kvorum that are built on its other calls, and need none of its state.
import { positive } from "./arguments.js";
import { utf8 } from "./encoding.js";
import type {
  DeepPartial,
  Transaction,
  TransactionResult,
} from "./generated/kvorumpb/v1/command.js";
import type { ListRequest, ListResponse } from "./generated/kvorumpb/v1/kv.js";
import { checkArguments } from "./signatures.js";

const MAX_KEY_BYTES = 8 << 10;

export abstract class DerivedCalls {
  abstract list(fields: DeepPartial<ListRequest>): Promise<ListResponse>;
  abstract txn(fields: DeepPartial<Transaction>): Promise<TransactionResult>;
  protected abstract askLeader(): Promise<unknown>;

  /**
   * Lets a key expire after `ttlMs` from now, and returns whether the key exists. Its value and its
   * revision do not change.
   */
  async touch(key: string, ttlMs: number): Promise<boolean> {
    checkArguments("Kvorum.touch", arguments);
    const touch = { key: utf8(key), ttlMs: positive(ttlMs) };
    return (await this.txn({ operations: [{ touch }] })).results[0].touch!.touched;
  }

  /**
   * Returns the milliseconds until a key expires, by its TTL or its lease. The result is undefined
   * if the key does not expire, and 0 if it is absent. The value is not transferred.
   */
  async ttl(name: string): Promise<number | undefined> {
    checkArguments("Kvorum.ttl", arguments);
    const key = utf8(name);
    const range = { start: key, end: Buffer.concat([key, Buffer.of(0)]) };
    // The end of a range cannot be longer than a key.
    const selection = key.length < MAX_KEY_BYTES ? { range } : { prefix: key };
    for (;;) {
      const { records, nowMs } = await this.list({ ...selection, keysOnly: true });
      if (!records.length) return 0;
      const [{ expireTimeMs, lease }] = records;
      const leftMs = expireTimeMs ? Math.max(Number(expireTimeMs - nowMs), 0) : undefined;
      if (!lease) return leftMs;
      const operations = [{ getLease: { id: lease } }];
      const { succeeded, results } = await this.txn({ checks: [{ key, lease }], operations });
      if (succeeded) return Math.min(Number(results[0].getLease!.remainingMs), leftMs ?? Infinity);
    }
  }

  /**
   * Throws a KvorumError unless a leader answers a read within the timeout. Any permission in the
   * namespace allows this call. It does not test the single partitions of a namespace.
   */
  async ping(): Promise<void> {
    checkArguments("Kvorum.ping", arguments);
    await this.askLeader();
  }
}
