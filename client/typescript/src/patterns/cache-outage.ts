// Lets the caches of a client learn of an outage together, so that only the first calls wait.
import { outsideTransaction } from "../transaction-guard.js";
import { CircuitBreaker } from "../circuit-breaker.js";
import type { Kvorum } from "../client.js";
import { utf8 } from "../encoding.js";
import { KvorumError } from "../errors.js";

const BREAKERS = new WeakMap<Kvorum, Map<string, CircuitBreaker>>();

/** Whether the error says that the store cannot serve any such request. */
export const isAway = (error: unknown) =>
  error instanceof KvorumError &&
  (error.isOutage || ["CLOSED", "QUOTA_EXCEEDED"].includes(error.reason));

export function breakerOf(kv: Kvorum, cache: string): CircuitBreaker {
  const breakers = BREAKERS.get(kv) ?? new Map<string, CircuitBreaker>();
  const scope = cache.includes("{") ? cache : ""; // Each partition can fail on its own.
  const probe = () =>
    outsideTransaction(() => kv.get(utf8(`cache:${cache}:e:probe`), { signal: kv.closing })).then(
      () => true,
      (error) => !error.isOutage,
    );
  if (!breakers.has(scope)) BREAKERS.set(kv, breakers.set(scope, new CircuitBreaker(probe)));
  return breakers.get(scope)!;
}
