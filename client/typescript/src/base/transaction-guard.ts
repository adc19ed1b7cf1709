// Refuses the calls of a client that the body of one of its transactions makes.
//
// Such a call only seems to be a part of the transaction. The commit would not check a read, and
// each attempt would repeat a write. Another client cannot be a part of it, so its calls are allowed.
import { AsyncLocalStorage } from "node:async_hooks";

/** `scope` is undefined after the end of the body. Its timers and promises can last longer. */
type Body = { scope?: object; outer?: Body };

const current = new AsyncLocalStorage<Body | undefined>();

export async function runBody<T>(scope: object, work: () => T | Promise<T>): Promise<T> {
  const body: Body = { scope, outer: current.getStore() };
  try {
    return await current.run(body, work);
  } finally {
    body.scope = body.outer = undefined;
  }
}

/**
 * Runs work that may call the client, even in the body of a transaction. Its calls are no part of
 * the transaction: the commit does not check them, and each attempt repeats them.
 */
export const outsideTransaction = <T>(work: () => T): T => current.run(undefined, work);

export function refuseInBody(scope: object): void {
  for (let body = current.getStore(); body; body = body.outer) {
    if (body.scope !== scope) continue;
    throw new TypeError(
      "this call would be no part of the transaction whose body makes it. Read with txn.get(), " +
        "txn.list(), or getFrom(txn) of a Counter or Collection, and await these reads. Write with " +
        "txn.put(), txn.add(), txn.delete(), addTo(txn) of a Counter, putTo(txn) of a Collection " +
        "or Queue, or deleteFrom(txn) of a Collection. A write happens at the commit, so it " +
        "returns neither a sum nor an earlier value. If you need one, read it first, as in " +
        "`const number = (await counter.getFrom(txn)) + 1` before `counter.addTo(txn)`. Make all " +
        "other calls, such as those of locks, limits and sessions, before or after the " +
        "transaction. A logger or work in the background makes its calls in outsideTransaction()",
    );
  }
}
