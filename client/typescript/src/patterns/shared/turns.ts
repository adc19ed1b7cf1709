// Lets the updates of one key in this process run one after the other, so that they do not conflict.
import type { Kvorum } from "../../calls/client.js";

const NEWEST = new WeakMap<object, Map<string, Promise<unknown>>>();

export function inTurn<T>(kv: Kvorum, key: string, work: () => Promise<T>): Promise<T> {
  const newest = NEWEST.get(kv.space) ?? new Map<string, Promise<unknown>>();
  NEWEST.set(kv.space, newest);
  const before = newest.get(key);
  const result = before ? kv.limited(() => before).then(work) : work();
  const end = Promise.allSettled([before, result]).then(() => {
    if (newest.get(key) === end) newest.delete(key);
  });
  newest.set(key, end);
  return result;
}
