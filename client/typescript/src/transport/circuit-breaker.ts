// Lets calls wait for a failover, but not for the whole of a long outage. After a timeout, calls
// are refused until a probe in the background is answered, or until no call needs the cluster.
import { performance } from "../base/timers.js";

export class CircuitBreaker {
  /** The message of the timeout. Undefined while calls may pass. */
  private cause?: string;
  /** Whether a call has failed since the last probe began. */
  private isNeeded = false;
  private answeredAt = -Infinity;

  /** `probe` makes a read with all its retries, and returns false if that has timed out. */
  constructor(private readonly probe: () => Promise<boolean>) {}

  /** Returns why a call is refused, or undefined if it may be sent. */
  refuse(): string | undefined {
    this.isNeeded = true;
    return this.cause && `the store has not answered since an earlier call: ${this.cause}`;
  }

  onAnswer(): void {
    this.answeredAt = performance.now();
  }

  async onTimeout(error: Error, began: number): Promise<void> {
    // If other calls were answered in the meantime, only this call was slow.
    if (this.cause || this.answeredAt > began) return;
    this.cause = error.message;
    do this.isNeeded = false;
    while (!(await this.probe()) && this.isNeeded);
    this.cause = undefined;
  }
}
