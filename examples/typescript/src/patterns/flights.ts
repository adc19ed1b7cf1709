// Lets the callers of one process share the wait for a cache entry, and its computation.
//
// A caller that joins a flight may have begun after an invalidation that the flight has not seen.
// Each result therefore says at which moment its value was still valid, and only callers that began
// before that moment take it. The others share the next flight, which begins after all of them.
import { AsyncResource } from "node:async_hooks";
import { fromJson } from "../json.js";
import { clearTimeout, setTimeout } from "../timers.js";

let moments = 0;

/** Returns a number that orders the events of this process. */
export const moment = () => ++moments;

/** `data` is the JSON of `value`. No invalidation of it had ended before the moment `validAt`. */
export type Result<T> = { value: T; data: Buffer; validAt: number };

type Work<T> = (flight: Flight) => Promise<Result<T>>;

interface Caller {
  began: number;
  work: Work<unknown>;
  /** Whether the call has returned or thrown. */
  isDone: boolean;
  resolve(value: any): void;
  reject(error: unknown): void;
}

export interface Flight {
  /** The first caller runs its work. The others wait. */
  callers: Caller[];
  /** The revision of the lease, while the flight computes with one. */
  lease?: bigint;
  /** It keeps the program running only if callers wait for it. */
  timer?: NodeJS.Timeout;
  /** A computation that never ends must block its entry no longer than that of another process. */
  endAfter(ms: number): void;
}

export class Flights {
  private readonly running = new Map<string, Flight>();

  /** The caller whose `work` runs gets the value itself, and others get copies. */
  share<T>(name: string, began: number, work: Work<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      // The work may start later, but must see the AsyncLocalStorage of its own request.
      this.join(name, { began, work: AsyncResource.bind(work), isDone: false, resolve, reject });
    });
  }

  /** Ends a flight that cannot store its value, because its lease was gone at `revision`. */
  endWithoutLease(name: string, revision: bigint, lease?: bigint): void {
    const flight = this.running.get(name);
    if (flight?.lease && flight.lease <= revision && flight.lease !== lease) this.end(name, flight);
  }

  private join(name: string, caller: Caller): void {
    const flight = this.running.get(name);
    if (!flight) return void this.run(name, caller);
    flight.callers.push(caller);
    flight.timer?.ref();
  }

  private async run(name: string, owner: Caller): Promise<void> {
    const flight: Flight = {
      callers: [owner],
      endAfter: (ms) => {
        flight.timer = setTimeout(() => this.end(name, flight), ms);
        if (flight.callers.length === 1) flight.timer.unref();
      },
    };
    this.running.set(name, flight);
    try {
      const { value, data, validAt } = await owner.work(flight);
      for (const caller of flight.callers) {
        if (caller.isDone || caller.began > validAt) continue;
        caller.resolve(caller === owner ? value : fromJson(data));
        caller.isDone = true;
      }
    } catch (error) {
      // The callers of a flight that has ended early wait for another one. So do those whose owner
      // was cancelled, such as by the AbortSignal of its request.
      const isShared = this.running.get(name) === flight && (error as Error)?.name !== "AbortError";
      for (const caller of isShared ? flight.callers : [owner]) {
        caller.reject(error);
        caller.isDone = true;
      }
    }
    this.end(name, flight);
  }

  /** Moves the waiting callers to a new flight. They take the result that comes first. */
  private end(name: string, flight: Flight): void {
    if (this.running.get(name) !== flight) return;
    this.running.delete(name);
    clearTimeout(flight.timer);
    for (const caller of flight.callers.slice(1)) if (!caller.isDone) this.join(name, caller);
  }
}
