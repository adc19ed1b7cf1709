// Decides what an error, or the end of a stream, means for a call. This module is pure.
//
// The table has the rows of client/kvorum/_transport/transitions.py for calls to the
// leader, and a test compares the two. retries.ts carries out the actions.
//
// Reads, and writes that were certainly not applied, can always be sent again. A lost write can be
// sent again because it keeps its number, by which the cluster applies it only once.
import type { KvorumError } from "../base/errors.js";

/** The state of a call whose attempt ends. RESENT: the outcome of an earlier one is unknown. */
export type State = "SENT" | "RESENT";

export type Event =
  | "FINAL" // The error is the result of the call.
  | "FULL" // The quota is exceeded.
  | "WRONG_NODE" // Another node may execute the call at once.
  | "OVERLOADED"
  | "UNAUTHENTICATED"
  | "FORGOTTEN" // The cluster does not know the client ID.
  | "REFUSED" // The attempt has had no effect, for another reason that may pass.
  | "UNKNOWN" // The attempt may have had an effect.
  | "ENDED"; // The stream has ended without an answer, or its node was replaced.

export type Action =
  | "FAIL" // Throw the error.
  | "GIVE_UP" // Throw the error, which says that the write may have been applied.
  | "RESEND" // Send the call again at once.
  | "FIND_LEADER" // Let the node forward the call. If it cannot, retry.
  | "RECONNECT" // Send the call outside of its stream, with the newest token.
  | "RETRY" // Send the call to another node after a pause.
  | "RENUMBER" // Let client.ts repeat the write with a new client ID.
  | "USE_HEADROOM"; // Retry with `useHeadroom`.

const ANY = undefined;

/** The first row that fits the event and the state has the action. */
export const TABLE: [Event[] | typeof ANY, State | typeof ANY, Action][] = [
  // Only an attempt that is admitted can find out whether the lost one was applied.
  [["FULL"], "RESENT", "USE_HEADROOM"],
  [["FINAL", "FULL"], ANY, "FAIL"],
  [["WRONG_NODE"], ANY, "FIND_LEADER"],
  [["UNAUTHENTICATED"], ANY, "RECONNECT"],
  [["FORGOTTEN"], "RESENT", "GIVE_UP"],
  [["FORGOTTEN"], ANY, "RENUMBER"],
  // The second loss needs a pause, because this call may be what breaks the streams.
  [["ENDED"], "RESENT", "RETRY"],
  [["ENDED"], ANY, "RESEND"],
  [ANY, ANY, "RETRY"],
];

const EVENTS = new Map<string, Event>([
  ["NOT_LEADER", "WRONG_NODE"],
  ["NO_LEADER", "WRONG_NODE"],
  ["SHUTTING_DOWN", "WRONG_NODE"],
  ["OVERLOADED", "OVERLOADED"],
  ["UNAUTHENTICATED", "UNAUTHENTICATED"],
  ["CLIENT_FORGOTTEN", "FORGOTTEN"],
  ["QUOTA_EXCEEDED", "FULL"],
]);

/** `error` describes only the last attempt. */
export function eventOf(error: KvorumError): Event {
  const event = EVENTS.get(error.reason);
  if (event) return event;
  // With a limit, a read needs more time than a node gives to any attempt.
  const isTooLong = error.reason === "TIMEOUT" && "limit" in error.metadata;
  if (error.retryMs === undefined || isTooLong) return "FINAL";
  return error.mayBeApplied ? "UNKNOWN" : "REFUSED";
}

export function decide(event: Event, state: State): Action {
  const fits = ([events = [event], only = state]: (typeof TABLE)[number]) =>
    events.includes(event) && only === state;
  return TABLE.find(fits)![2];
}
