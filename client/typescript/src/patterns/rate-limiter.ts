// Allows each identifier `limit` events in a window, for all programs together.
import { type CallOptions, checkClient, choice, type OptionsOf, options } from "../arguments.js";
import { positive, required, type Rest, withoutIndex } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { below, checkName } from "../encoding.js";
import { RateLimit_Algorithm } from "../generated/kvorumpb/v1/command.js";
import { refuseComputedWindow } from "./computed-windows.js";

const ALGORITHMS = {
  sliding_log: RateLimit_Algorithm.SLIDING_LOG,
  sliding_counter: RateLimit_Algorithm.SLIDING_COUNTER,
  gcra: RateLimit_Algorithm.GCRA,
};
const MAX_SLIDING_LOG_LIMIT = 10_000;

const LIMIT = options({
  limit: required(positive),
  windowMs: required(positive),
  /** The default is "sliding_log", which is exact, and allows a limit of up to 10,000. */
  algorithm: choice("sliding_log", "sliding_counter", "gcra"),
  /** How many events "gcra" allows at once. The default is `limit`. */
  burst: positive,
});

type Checking = [cost?: number, options?: CallOptions];
type Decision = {
  allowed: boolean;
  remaining: number;
  retryAfterMs: number;
  limit: number;
  /** The time until the full limit is available, if nothing is taken in the meantime. */
  resetAfterMs: number;
  /** The same in milliseconds since 1970, by the clock of the cluster. A Date would be no JSON. */
  resetAtMs: number;
};

/** Limiters share their events if they have the same name, window and algorithm. */
export class RateLimiter {
  private readonly prefix: string;
  private readonly options: OptionsOf<typeof LIMIT>;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    given: OptionsOf<typeof LIMIT>,
  ) {
    checkClient(kv);
    this.prefix = `rate_limit:${checkName(name)}:`;
    const { limit, algorithm = "sliding_log" } = (this.options = LIMIT(given));
    if (algorithm === "sliding_log" && limit > MAX_SLIDING_LOG_LIMIT) {
      throw new RangeError('a limit above 10,000 needs the algorithm "sliding_counter" or "gcra"');
    }
  }

  /** Takes `cost` for the identifier if there is room, and returns whether there was. */
  async allow(identifier: string, ...given: Checking): Promise<boolean> {
    return (await this.check(identifier, ...given)).allowed;
  }

  /** Like `allow`, with the details. The result is always truthy, so test its `allowed`. */
  async check(identifier: string, ...given: Checking): Promise<Decision> {
    const [cost = 1, ...rest] = withoutIndex(given);
    const state = await this.send(this.kv.within(...rest), identifier, positive(cost));
    return {
      allowed: state.allowed,
      remaining: Number(state.remaining),
      retryAfterMs: Number(state.retryAfterMs),
      limit: this.options.limit,
      resetAfterMs: Number(state.resetAfterMs),
      resetAtMs: Number(state.logTimeMs) + Number(state.resetAfterMs),
    };
  }

  /** Takes nothing. The full limit is available after `resetAfterMs`, more after `moreAfterMs`. */
  async peek(identifier: string, ...rest: Rest<CallOptions>) {
    const state = await this.send(this.kv.within(...rest), identifier, 0n);
    return {
      remaining: Number(state.remaining),
      resetAfterMs: Number(state.resetAfterMs),
      moreAfterMs: Number(state.moreAfterMs),
    };
  }

  /** Forgets the events of the identifier. */
  async reset(identifier: string, ...rest: Rest<CallOptions>): Promise<void> {
    await this.send(this.kv.within(...rest), identifier, 0n, { reset: true });
  }

  private async send(kv: Kvorum, identifier: string, cost: bigint, { reset = false } = {}) {
    const { limit, windowMs, algorithm = "sliding_log", burst = 0 } = this.options;
    const key = below(this.prefix, identifier);
    if (cost) refuseComputedWindow(this.kv, this.prefix, identifier, windowMs);
    const numbers = {
      limit: BigInt(limit),
      windowMs: BigInt(windowMs),
      burst: BigInt(burst),
      cost,
    };
    const rule = { key, algorithm: ALGORITHMS[algorithm], ...numbers, reset };
    const result = await kv.txn({ operations: [{ rateLimit: { limits: [rule] } }] });
    return { ...result.results[0].rateLimit!.states[0], logTimeMs: result.logTimeMs };
  }
}
