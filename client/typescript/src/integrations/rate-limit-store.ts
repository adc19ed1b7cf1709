// A store for express-rate-limit. As in its own stores, a window begins with its first request.
//
// `skipSuccessfulRequests` takes back a request without the receipt that a RateLimiter needs. This
// store counts in records that expire with their window.
import { positive } from "../base/arguments.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { below, checkName } from "../base/encoding.js";

/** Returns a store for the option `store` of one limit. Stores with the same name share counts. */
export function rateLimitStore(kv: Kvorum, name: string) {
  checkClient(kv);
  const prefix = `rate_limit:${checkName(name)}:`;
  let windowMs = 0;
  const keyOf = (client: string | number) =>
    below(`${prefix}${windowMs}:`, typeof client === "number" ? `${client}` : client);
  return {
    prefix,
    init(options: { windowMs: number }): void {
      windowMs = Number(positive(options.windowMs));
    },
    async increment(client: string) {
      const key = keyOf(client);
      const adding = kv.txn({
        operations: [{ add: { key, amount: 1n, ttlMs: positive(windowMs) } }],
      });
      const [{ results, logTimeMs }, record] = await Promise.all([adding, kv.get(key)]);
      const totalHits = Number(results[0].add!.value);
      // The read can precede the write, and miss the record or find that of the previous window.
      const isCurrent = record && record.expireTimeMs > logTimeMs;
      const endMs = isCurrent ? Number(record.expireTimeMs) : Number(logTimeMs) + windowMs;
      return { totalHits, resetTime: new Date(endMs) };
    },
    /** Never rejects, because some versions do not catch that. The request then stays counted. */
    async decrement(client: string): Promise<void> {
      const key = keyOf(client);
      const add = { key, amount: -1n, min: 0n, saturate: true };
      await kv.txn({ checks: [{ key, exists: true }], operations: [{ add }] }).catch((error) => {
        process.emitWarning(`a request stays counted by its rate limit: ${error.message}`);
      });
    },
    async resetKey(client: string): Promise<void> {
      await kv.delete(keyOf(client).toString());
    },
  };
}
