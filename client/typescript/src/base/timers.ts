// The timers and the clock of the client. They stay real if the tests of a program use fake ones,
// because the nodes go on in real time. Test libraries replace the globals and the properties of
// these modules, so the functions are read only once.
import timers from "node:timers";
import promises from "node:timers/promises";

export { performance } from "node:perf_hooks";
export const { clearTimeout, setImmediate, setTimeout } = timers;
export const { setImmediate: nextTurn, setTimeout: sleep } = promises;
/** A timer with a longer time would fire at once. */
export const MAX_TIMER_MS = 2 ** 31 - 1;
