// Refuses a rate limit whose window is computed for each request.
//
// Each length of a window has its own count, so such a limit would allow every request. Many
// windows with one name prove nothing, because each customer can have another one. Many windows for
// one identifier at the same time do.
import type { Kvorum } from "../../calls/client.js";
import { performance } from "../../base/timers.js";

const MAX_WINDOWS = 16;
/** The number of keys of a client. Those that were added last are kept. */
const REMEMBERED = 1_000;

/** For each key, when the last event of each of its windows stops counting. */
const clients = new WeakMap<Kvorum, Map<string, Map<number, number>>>();

export function refuseComputedWindow(kv: Kvorum, prefix: string, id: string, windowMs: number) {
  const keys = clients.get(kv) ?? new Map<string, Map<number, number>>();
  const [key, now] = [prefix + id.slice(0, 256), performance.now()];
  const ends = keys.get(key) ?? new Map<number, number>();
  for (const [other, end] of ends) if (end <= now) ends.delete(other);
  if (!ends.has(windowMs) && ends.size >= MAX_WINDOWS) {
    throw new RangeError(
      `${prefix} has more than ${MAX_WINDOWS} different windows for one identifier, and each one ` +
        "counts separately: use a constant window, and put the period into the identifier",
    );
  }
  clients.set(kv, keys.set(key, ends.set(windowMs, now + windowMs)));
  if (keys.size > REMEMBERED) keys.delete(keys.keys().next().value!);
}
