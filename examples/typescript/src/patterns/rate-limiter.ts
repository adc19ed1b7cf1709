// Allows each identifier `limit` events in a window, for all programs together.
import { positive } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { below, checkName } from "../encoding.js";
import { RateLimit_Algorithm } from "../generated/kvorumpb/v1/command.js";
import { checkArguments } from "../signatures.js";

const ALGORITHMS = {
  sliding_log: RateLimit_Algorithm.SLIDING_LOG,
  sliding_counter: RateLimit_Algorithm.SLIDING_COUNTER,
  gcra: RateLimit_Algorithm.GCRA,
};

/**
 * Adds fields that are not enumerable until the program assigns them. Programs for versions without
 * these fields compare, extend, store and send the whole result of `check`.
 */
function withHidden(decision: Decision, fields: Partial<Decision>): Decision {
  const ordinary = { configurable: true, enumerable: true, writable: true };
  for (const [name, hidden] of Object.entries(fields)) {
    Object.defineProperty(decision, name, {
      configurable: true,
      get: () => hidden,
      set(value) {
        Object.defineProperty(this, name, { ...ordinary, value });
      },
    });
  }
  return decision;
}

/** `check` returns all fields. The last three are optional for the objects that programs make. */
type Decision = {
  allowed: boolean;
  remaining: number;
  retryAfterMs: number;
  limit?: number;
  /** The time until the full limit is available, if nothing is taken in the meantime. */
  resetAfterMs?: number;
  /** The same in milliseconds since 1970, by the clock of the cluster. A Date would be no JSON. */
  resetAtMs?: number;
};

type Options = {
  limit: number;
  windowMs: number;
  /** The default is "sliding_log", which is exact. */
  algorithm?: keyof typeof ALGORITHMS;
  /** How many events "gcra" allows at once. The default is `limit`. */
  burst?: number;
};

/** Limiters share their events if they have the same name, window and algorithm. */
export class RateLimiter {
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly options: Options,
  ) {
    checkArguments("new RateLimiter", arguments);
    checkName(name);
  }

  /**
   * Takes `cost` for the identifier if there is room. `limit`, `resetAfterMs` and `resetAtMs` of the
   * result are not enumerable, so JSON and copies such as `{ ...result }` lack them.
   */
  async check(identifier: string, cost = 1): Promise<Decision> {
    [, cost = 1] = checkArguments("RateLimiter.check", arguments);
    const state = await this.send(identifier, positive(cost));
    const decision = {
      allowed: state.allowed,
      remaining: Number(state.remaining),
      retryAfterMs: Number(state.retryAfterMs),
    };
    return withHidden(decision, {
      limit: this.options.limit,
      resetAfterMs: Number(state.resetAfterMs),
      resetAtMs: Number(state.logTimeMs) + Number(state.resetAfterMs),
    });
  }

  /** Takes nothing. The full limit is available after `resetAfterMs`, more after `moreAfterMs`. */
  async peek(identifier: string) {
    checkArguments("RateLimiter.peek", arguments);
    const state = await this.send(identifier, 0n);
    return {
      remaining: Number(state.remaining),
      resetAfterMs: Number(state.resetAfterMs),
      moreAfterMs: Number(state.moreAfterMs),
    };
  }

  /** Forgets the events of the identifier. */
  async reset(identifier: string): Promise<void> {
    checkArguments("RateLimiter.reset", arguments);
    await this.send(identifier, 0n, { reset: true });
  }

  private async send(identifier: string, cost: bigint, { reset = false } = {}) {
    checkArguments("RateLimiter", [this.options]);
    const { limit, windowMs, algorithm = "sliding_log", burst } = this.options;
    const rule = {
      key: below(`rate_limit:${this.name}:`, identifier),
      algorithm: ALGORITHMS[algorithm],
      limit: positive(limit),
      windowMs: positive(windowMs),
      burst: burst === undefined ? 0n : positive(burst),
      cost,
      reset,
    };
    const result = await this.kv.txn({ operations: [{ rateLimit: { limits: [rule] } }] });
    return { ...result.results[0].rateLimit!.states[0], logTimeMs: result.logTimeMs };
  }
}
