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

/** For caches, flags and work in the background, which nobody expects a commit to check. */
export const outsideTransaction = <T>(work: () => T): T => current.run(undefined, work);

export function refuseInBody(scope: object): void {
  for (let body = current.getStore(); body; body = body.outer) {
    if (body.scope !== scope) continue;
    throw new TypeError(
      "this call would be no part of the transaction whose body makes it: use the methods of txn, " +
        "or getFrom(txn), putTo(txn) and addTo(txn) of a pattern, or make the call before or after",
    );
  }
}
