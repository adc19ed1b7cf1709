import { clearTimeout, performance, setTimeout } from "./timers.js";

/** Limits how many functions run at a time. The others wait in the order of their arrival. */
export class Semaphore {
  private readonly waiters: (() => void)[] = [];
  /** The functions that return from `outside`. They have arrived before all other waiters. */
  private readonly returning = new Set<() => void>();
  private readonly idleWaiters: (() => void)[] = [];
  private running = 0;
  private unfinished = 0;

  constructor(private readonly limit: number) {}

  get isIdle(): boolean {
    return this.unfinished === 0;
  }

  /** Waits until no function runs or waits. */
  async idle(): Promise<void> {
    if (!this.isIdle) await new Promise<void>((resolve) => this.idleWaiters.push(resolve));
  }

  /** Urgent work has as many places again, and otherwise waits at the front. */
  async run<T>(work: () => Promise<T>, isUrgent = false): Promise<T> {
    this.unfinished++;
    if (this.running < (isUrgent ? 2 * this.limit : this.limit)) this.running++;
    else await new Promise<void>((resolve) => this.waiters[isUrgent ? "unshift" : "push"](resolve));
    try {
      return await work();
    } finally {
      this.release();
      if (--this.unfinished === 0) for (const wake of this.idleWaiters.splice(0)) wake();
    }
  }

  /**
   * Lets another function run in the place of the caller, until `event` has happened. Returns false
   * if the caller has no place again at `deadline()`. It then exceeds the limit, and must end.
   */
  async outside(event: Promise<void>, deadline: () => number): Promise<boolean> {
    this.release();
    await event;
    const ms = deadline() - performance.now();
    if (this.running < this.limit || ms < 0) {
      this.running++;
      return ms >= 0;
    }
    return new Promise((resolve) => {
      const resume = () => {
        clearTimeout(timer);
        this.returning.delete(resume);
        resolve(true);
      };
      const timer = setTimeout(() => {
        this.running++;
        this.returning.delete(resume);
        resolve(false);
      }, ms);
      this.returning.add(resume);
    });
  }

  private release(): void {
    const [first] = this.returning;
    const next = this.running <= this.limit && (first ?? this.waiters.shift());
    if (next) next();
    else this.running--;
  }
}
