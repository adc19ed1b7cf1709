// Allows each identifier at most `limit` events in any window, for all programs together.
import type { Kvorum } from "../client.js";
import { below, checkName, checkOptions, positive } from "../encoding.js";
import { RateLimit_Algorithm } from "../generated/kvorumpb/v1/command.js";

export class RateLimiter {
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly options: { limit: number; windowMs: number },
  ) {
    checkName(name);
    checkOptions(options, ["limit", "windowMs"]);
  }

  async check(identifier: string, cost = 1) {
    const limit = {
      key: below(`rate_limit:${this.name}:`, identifier),
      algorithm: RateLimit_Algorithm.SLIDING_LOG,
      limit: positive(this.options.limit),
      windowMs: positive(this.options.windowMs),
      cost: positive(cost),
    };
    const { results } = await this.kv.txn({ operations: [{ rateLimit: { limits: [limit] } }] });
    const [{ allowed, remaining, retryAfterMs }] = results[0].rateLimit!.states;
    return { allowed, remaining: Number(remaining), retryAfterMs: Number(retryAfterMs) };
  }
}
