/** Limits how many functions run at a time. The others wait in the order of their arrival. */
export class Semaphore {
  private readonly waiters: (() => void)[] = [];
  private readonly idleWaiters: (() => void)[] = [];
  private running = 0;

  constructor(private readonly limit: number) {}

  get isIdle(): boolean {
    return this.running === 0;
  }

  /** Waits until no function runs or waits. */
  async idle(): Promise<void> {
    if (!this.isIdle) await new Promise<void>((resolve) => this.idleWaiters.push(resolve));
  }

  async run<T>(work: () => Promise<T>): Promise<T> {
    if (this.running < this.limit) this.running++;
    else await new Promise<void>((resolve) => this.waiters.push(resolve));
    try {
      return await work();
    } finally {
      const next = this.waiters.shift();
      if (next) next();
      else if (--this.running === 0) for (const wake of this.idleWaiters.splice(0)) wake();
    }
  }
}
