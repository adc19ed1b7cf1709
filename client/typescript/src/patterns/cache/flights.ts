// Lets the callers of one process share the wait for a cache entry, and its computation.
//
// A caller that joins a flight may have begun after an invalidation that the flight has not seen.
// Each result therefore says at which moment its value was still valid, and only callers that began
// before that moment take it. The others share the next flight, which begins after all of them.
//
// The error of a computation may belong to one request, such as the cancellation of a visitor who
// has left, and nothing in the error shows this. A waiting caller therefore gets only the second
// error that it sees, so a failing query runs twice. An error of the store is shared at once.
import { AsyncResource } from "node:async_hooks";
import { clearTimeout, setImmediate, setTimeout } from "../../base/timers.js";
import { Inputs } from "./inputs.js";
import { decodeValue, type Encoded, encodeValue } from "./values.js";

/**
 * Callers that seem to have left get their attempts one after another. An open circuit breaker
 * fails at once too, so without a limit, the wait would grow with the number of callers.
 */
const MAX_DEPARTURES = 8;

let moments = 0;

/** Returns a number that orders the events of this process. */
export const moment = () => ++moments;

/** No invalidation of the value had ended before the moment `validAt`. */
export type Result = { encoded: Encoded; validAt: number };

type Work = (flight: Flight) => Promise<Result>;

/** An immediate failure comes before the function could get the answer to a query. */
type Failure = "immediate" | "late";

interface Caller {
  began: number;
  /** The failure of another caller that this one has been spared. */
  spared?: Failure;
  /** For how many callers that seem to have left this one has waited. */
  departures: number;
  work: Work;
  /** The inputs of the computation that has made the call. */
  around?: Inputs;
  /** Whether the call has returned or thrown. */
  isDone: boolean;
  resolve(value: any): void;
  reject(error: unknown): void;
}

export interface Flight {
  /** The first caller runs its work. The others wait. */
  callers: Caller[];
  /** The tags on which the outcome depends, also if it is an error. */
  inputs: Inputs;
  /** The revision of the lease, while the flight computes with one. */
  lease?: bigint;
  /** It keeps the program running only if callers wait for it. */
  timer?: NodeJS.Timeout;
  /** Set if the function of the first caller has failed. */
  failure?: Failure;
  /** Runs that function. If it never ends, it blocks the entry for `ms`, like another process. */
  compute(compute: () => unknown, ms: number): Promise<Result>;
}

export class Flights {
  private readonly running = new Map<string, Flight>();

  /** Each caller gets its own copy of the value, also the one whose `work` runs. */
  share<T>(name: string, began: number, work: Work): Promise<T> {
    return new Promise((resolve, reject) => {
      // The work may start later, but must see the AsyncLocalStorage of its own request.
      const bound = AsyncResource.bind(work);
      const around = Inputs.around();
      this.join(name, {
        began,
        work: bound,
        around,
        departures: 0,
        isDone: false,
        resolve,
        reject,
      });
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
      inputs: new Inputs(),
      compute: async (compute, ms) => {
        flight.timer = setTimeout(() => this.end(name, flight), ms);
        if (flight.callers.length === 1) flight.timer.unref();
        let failure: Failure = "immediate";
        setImmediate(() => (failure = "late"));
        try {
          const validAt = moment();
          return { encoded: encodeValue(await flight.inputs.collect(compute)), validAt };
        } catch (error) {
          flight.failure = failure;
          throw error;
        }
      },
    };
    this.running.set(name, flight);
    try {
      const { encoded, validAt } = await owner.work(flight);
      for (const caller of flight.callers) {
        if (caller.isDone || caller.began > validAt) continue;
        caller.resolve(decodeValue(encoded));
        caller.isDone = true;
      }
    } catch (error) {
      owner.reject(error);
      owner.isDone = true;
      // The callers of a flight that has ended early wait for another one.
      if (this.running.get(name) === flight) passOn(error, flight);
    }
    for (const caller of flight.callers) if (caller.isDone) caller.around?.inherit(flight.inputs);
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

/** Gives the error of a flight to those of its waiting callers that get no further attempt. */
function passOn(error: unknown, flight: Flight): void {
  const [owner, ...waiting] = flight.callers;
  // If a visitor has left during the wait, the aborted signal ends the function before its query.
  const mayHaveLeft = owner.spared === "late" && flight.failure === "immediate";
  if ((error as Error)?.name === "AbortError") return;
  if (mayHaveLeft && owner.departures < MAX_DEPARTURES) {
    for (const caller of waiting) caller.departures++;
    return;
  }
  for (const caller of waiting) {
    if (!flight.failure || caller.spared) {
      caller.reject(error);
      caller.isDone = true;
    }
    caller.spared = flight.failure;
  }
  // The newest caller computes next, because those that have waited longest leave or time out first.
  flight.callers = [owner, ...waiting.sort((one, other) => other.began - one.began)];
}
