// The timeout and the signal of one call, which may need several round trips.
import { setMaxListeners } from "node:events";
import type { CallOptions } from "./arguments.js";
import { aborted, clientError, type KvorumError } from "./errors.js";
import { clearTimeout, MAX_TIMER_MS, performance, setTimeout } from "./timers.js";

export class Limits {
  /** Undefined if each round trip has the timeout of the client. */
  readonly end?: number;
  private readonly signals: AbortSignal[];
  private hasExpired = false;

  constructor({ timeoutMs, signal }: CallOptions, outer?: Limits) {
    const end = timeoutMs === undefined ? undefined : performance.now() + timeoutMs;
    this.end = outer?.end === undefined ? end : Math.min(outer.end, end ?? Infinity);
    this.signals = [...(outer?.signals ?? []), ...(signal ? [signal] : [])];
  }

  get leftMs(): number {
    return (this.end ?? Infinity) - performance.now();
  }

  get hasEnded(): boolean {
    return this.hasExpired || this.leftMs <= 0 || this.signals.some((one) => one.aborted);
  }

  /** Throws if the call has to end. */
  check(mayBeApplied = false): void {
    const error = this.error();
    if (error) throw Object.assign(error, { mayBeApplied });
  }

  /**
   * Throws as soon as the call has to end. An attempt that was sent goes on in the background, so
   * that the next write to its key follows it, and the client still notices a silent node.
   */
  race<T>(work: Promise<T>, isInDoubt = () => false): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      const forget = () => {
        clearTimeout(timer);
        for (const signal of this.signals) signal.removeEventListener("abort", stop);
      };
      const stop = () => {
        forget();
        reject(Object.assign(this.error()!, { mayBeApplied: isInDoubt() }));
      };
      const expire = () => {
        this.hasExpired = true; // A timer can fire a little early.
        stop();
      };
      const timer = this.leftMs <= MAX_TIMER_MS ? setTimeout(expire, this.leftMs) : undefined;
      for (const signal of this.signals) {
        // Many calls can share a signal, which would warn of a leak from the eleventh on.
        if (signal instanceof EventTarget) setMaxListeners(0, signal);
        signal.addEventListener("abort", stop);
      }
      work.then(resolve, reject).finally(forget);
      if (this.hasEnded) stop();
    });
  }

  /** Like `race`, but only a signal ends the wait. */
  untilAborted<T>(work: Promise<T>): Promise<T> {
    if (!this.signals.length) return work;
    const untimed = new Limits({});
    untimed.signals.push(...this.signals);
    return untimed.race(work);
  }

  private error(): KvorumError | undefined {
    if (!this.hasEnded) return undefined;
    const signal = this.signals.find((one) => one.aborted);
    if (signal) return aborted(signal);
    return clientError("DEADLINE_EXCEEDED", "the call has not ended within its timeoutMs", {
      isOutage: true,
    });
  }
}
