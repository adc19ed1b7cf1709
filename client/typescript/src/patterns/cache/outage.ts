// Lets the caches of a client learn of an outage together, so that only the first calls wait.
import { outsideTransaction } from "../../base/transaction-guard.js";
import { CircuitBreaker } from "../../transport/circuit-breaker.js";
import type { Kvorum } from "../../calls/client.js";
import { utf8 } from "../../base/encoding.js";
import { KvorumError } from "../../base/errors.js";
import { performance } from "../../base/timers.js";

const BREAKERS = new WeakMap<Kvorum, Map<string, CircuitBreaker>>();
/** The breakers for which `suspect` is reading. */
const SUSPECTED = new WeakSet<CircuitBreaker>();
/** For how long the store must be silent after an aborted call, at least. */
const SUSPECT_MS = 1000;

const read = (kv: Kvorum, cache: string, timeoutMs?: number) =>
  outsideTransaction(() =>
    kv.get(utf8(`cache:${cache}:e:probe`), { signal: kv.closing, timeoutMs }),
  );

/** Whether the error says that the store cannot serve any such request. */
export const isAway = (error: unknown) =>
  error instanceof KvorumError &&
  (error.isOutage || ["CLOSED", "QUOTA_EXCEEDED"].includes(error.reason));

export function breakerOf(kv: Kvorum, cache: string): CircuitBreaker {
  const breakers = BREAKERS.get(kv) ?? new Map<string, CircuitBreaker>();
  const scope = cache.includes("{") ? cache : ""; // Each partition can fail on its own.
  const probe = () =>
    read(kv, cache).then(
      () => true,
      (error) => !error.isOutage,
    );
  if (!breakers.has(scope)) BREAKERS.set(kv, breakers.set(scope, new CircuitBreaker(probe)));
  return breakers.get(scope)!;
}

/**
 * Finds out in the background whether an aborted call has waited because of an outage. If each
 * request has a shorter time limit than the client, no call would ever time out.
 */
export async function suspect(kv: Kvorum, cache: string, waitedMs: number): Promise<void> {
  const [breaker, began] = [breakerOf(kv, cache), performance.now()];
  if (SUSPECTED.has(breaker)) return;
  SUSPECTED.add(breaker);
  try {
    await read(kv, cache, Math.ceil(Math.max(waitedMs, SUSPECT_MS)));
  } catch (error) {
    if (error instanceof KvorumError && error.isOutage) void breaker.onTimeout(error, began);
  } finally {
    SUSPECTED.delete(breaker);
  }
}
