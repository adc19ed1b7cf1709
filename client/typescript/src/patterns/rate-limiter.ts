// Allows each identifier `limit` events in a window, for all programs together.
import { randomBytes } from "node:crypto";
import { type CallOptions, choice, type OptionsOf, options } from "../base/arguments.js";
import {
  integer,
  nonNegative,
  positive,
  required,
  type Rest,
  text,
  withoutIndex,
} from "../base/arguments.js";
import { type Change, include } from "../calls/change.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { below, checkName, utf8 } from "../base/encoding.js";
import { RateLimit_Algorithm } from "../generated/kvorumpb/v1/command.js";
import { refuseComputedWindow } from "./shared/computed-windows.js";

const ALGORITHMS = {
  sliding_log: RateLimit_Algorithm.SLIDING_LOG,
  sliding_counter: RateLimit_Algorithm.SLIDING_COUNTER,
  gcra: RateLimit_Algorithm.GCRA,
};
const MAX_SLIDING_LOG_LIMIT = 10_000;
/** The wait for a cost that the limit can never allow. */
const NEVER_MS = 2n ** 63n - 1n;
/** RANDOM:LOG_TIME_MS:COST:ALGORITHM:WINDOW_MS:KEY, as in Python. */
const RECEIPT = /^([0-9a-f]{24}):(\d{1,18}):(\d{1,18}):([^:]+:[^:]+):(.+)$/s;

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
  /** The cost is above the limit or the burst, so waiting does not help. */
  isTooLarge: boolean;
  /** Identifies the check for `adjust`. Empty after a refusal. Do not accept it from a client. */
  receipt: string;
};

/** Limiters share their events if they have the same name, window and algorithm. */
export class RateLimiter {
  private readonly prefix: string;
  /** The algorithm and the window, as in a receipt. */
  private readonly counting: string;
  private readonly options: OptionsOf<typeof LIMIT>;

  constructor(
    private readonly kv: Kvorum,
    name: string,
    given: OptionsOf<typeof LIMIT>,
  ) {
    checkClient(kv);
    this.prefix = `rate_limit:${checkName(name)}:`;
    const { limit, windowMs, algorithm = "sliding_log" } = (this.options = LIMIT(given));
    this.counting = `${algorithm}:${windowMs}`;
    if (algorithm === "sliding_log" && limit > MAX_SLIDING_LOG_LIMIT) {
      throw new RangeError('a limit above 10,000 needs the algorithm "sliding_counter" or "gcra"');
    }
  }

  /** Takes `cost` for the identifier if there is room, and returns whether there was. */
  async allow(identifier: string, ...given: Checking): Promise<boolean> {
    return (await this.check(identifier, ...given)).allowed;
  }

  /**
   * Like `allow`, with the details. The result is always truthy, so test its `allowed`. A cost of 0
   * is refused only while `adjust` has overdrawn the limit.
   */
  async check(identifier: string, ...given: Checking): Promise<Decision> {
    const [cost = 1, ...rest] = withoutIndex(given);
    const state = await this.send(this.kv.within(...rest), identifier, nonNegative(cost));
    const isTooLarge = state.retryAfterMs === NEVER_MS;
    // The store allows each cost of 0, and says how long `adjust` has overdrawn the limit.
    const allowed = state.allowed && !state.overdrawnMs;
    const waitMs = Number(state.retryAfterMs || state.overdrawnMs);
    const taken = `${state.logTimeMs}:${cost}:${this.counting}:${state.key}`;
    return {
      allowed,
      remaining: Number(state.remaining),
      retryAfterMs: isTooLarge ? this.options.windowMs : waitMs,
      limit: this.options.limit,
      resetAfterMs: Number(state.resetAfterMs),
      resetAtMs: Number(state.logTimeMs) + Number(state.resetAfterMs),
      isTooLarge,
      receipt: allowed ? `${randomBytes(12).toString("hex")}:${taken}` : "",
    };
  }

  /**
   * Corrects the cost of an allowed check, once. Returns false if it was adjusted before. A positive
   * amount may exceed the limit. A negative one gives back at most what the check still occupies.
   */
  async adjust(receipt: string, amount: number, ...rest: Rest<CallOptions>): Promise<boolean> {
    const { results } = await this.kv.within(...rest).txn(this.adjusting(receipt, amount));
    return results[0].rateLimit!.allowed;
  }

  /** Adjusts with the commit. If the check was adjusted before, only the other writes are made. */
  adjustIn(change: Change, receipt: string, amount: number): void {
    include(change, this.kv, this.adjusting(receipt, amount));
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

  private adjusting(receipt: string, amount: number) {
    if (!text(receipt)) throw new RangeError("a refused check has taken nothing to adjust");
    const [, id, atMs, cost, counting, key] = RECEIPT.exec(receipt) ?? [];
    if (counting !== this.counting || !key.startsWith(this.prefix)) {
      throw new RangeError("pass the receipt of a check with the same name, window and algorithm");
    }
    const taken = { id: Buffer.from(id, "hex"), takenAtMs: BigInt(atMs), taken: BigInt(cost) };
    const adjustment = { ...taken, amount: integer(amount) };
    return { operations: [{ rateLimit: { limits: [{ ...this.rule(utf8(key)), adjustment }] } }] };
  }

  private rule(key: Buffer) {
    const { limit, windowMs, algorithm = "sliding_log", burst = 0 } = this.options;
    const numbers = { limit: BigInt(limit), windowMs: BigInt(windowMs), burst: BigInt(burst) };
    return { key, algorithm: ALGORITHMS[algorithm], ...numbers };
  }

  private async send(kv: Kvorum, identifier: string, cost: bigint, { reset = false } = {}) {
    const key = below(this.prefix, identifier);
    if (cost) refuseComputedWindow(this.kv, this.prefix, identifier, this.options.windowMs);
    const limits = [{ ...this.rule(key), cost, reset }];
    const result = await kv.txn({ operations: [{ rateLimit: { limits } }] });
    return { ...result.results[0].rateLimit!.states[0], logTimeMs: result.logTimeMs, key };
  }
}
