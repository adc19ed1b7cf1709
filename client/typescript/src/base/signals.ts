// Joins AbortSignals. Unlike `AbortSignal.any`, the result has a `KvorumError` as its reason.
import { setMaxListeners } from "node:events";
import { aborted, KvorumError } from "./errors.js";

/** Returns a controller that aborts with any of the signals. Abort it to remove its listeners. */
export function following(...signals: (AbortSignal | undefined)[]): AbortController {
  const controller = new AbortController();
  for (const signal of signals) {
    if (!signal || controller.signal.aborted) continue;
    const { signal: own } = controller;
    const abort = () =>
      controller.abort(signal.reason instanceof KvorumError ? signal.reason : aborted(signal));
    if (signal.aborted) abort();
    // Many locks and watches can share a signal, which would warn of a leak from the eleventh on.
    if (signal instanceof EventTarget) setMaxListeners(0, signal);
    signal.addEventListener("abort", abort);
    const forget = () => signal.removeEventListener("abort", abort);
    if (own.aborted) forget();
    else own.addEventListener("abort", forget);
  }
  return controller;
}
