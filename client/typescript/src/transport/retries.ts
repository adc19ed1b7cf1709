// What one call has learned from its failed attempts, and how it makes the next one.
// transitions.ts has the table of the actions, and this module carries them out.
import { status } from "@grpc/grpc-js";
import { isFromNode, KvorumError } from "../base/errors.js";
import { performance } from "../base/timers.js";
import type { TxnRequest } from "../generated/kvorumpb/v1/kv.js";
import type { Channel, Outcome } from "./channel.js";
import type { Nodes } from "./nodes.js";
import { type Action, decide, type Event, eventOf } from "./transitions.js";

/** A failed attempt. `error` is what the call throws if it ends with this attempt. */
type Failure = { error: KvorumError; event: Event; action: Action; wasOnStream: boolean };

export class Retries {
  /** The error of the last attempt. It also says whether an earlier one may have been applied. */
  error?: KvorumError;
  mayStream = true;
  needsHeadroom = false;
  private lostStreams = 0;
  /** The message of the last failure that was not a timeout. */
  private problem = "";

  constructor(
    private readonly nodes: Nodes,
    private readonly end: number,
  ) {}

  /** Records an outcome that has a failure, and looks up its action. */
  record(outcome: Outcome<unknown>, { origin }: Partial<TxnRequest>): Failure {
    const [failure, event] = [outcome.failure!, eventOfOutcome(outcome)];
    if (event === "ENDED") this.lostStreams += 1;
    // A registration is never in doubt, because each of its attempts has a new ID.
    const isInDoubt = this.error?.mayBeApplied && (origin !== undefined || event === "ENDED");
    const error = (this.error = new KvorumError(failure, this.error));
    // The last attempt may be too short to run into the problem of the others.
    if (failure.code !== status.DEADLINE_EXCEEDED) this.problem = failure.message;
    else if (this.problem) error.message += ` (before that: ${this.problem})`;
    const action = decide(event, isInDoubt ? "RESENT" : "SENT");
    return { error, event, action, wasOnStream: Boolean(outcome.by) };
  }

  /** Prepares the next attempt, and returns when to make it. Throws if the call has to end. */
  prepare({ error, event, action, wasOnStream }: Failure, channel: Channel): "NOW" | "LATER" {
    switch (action) {
      case "FAIL":
      case "GIVE_UP":
      case "RENUMBER":
        throw error;
      case "RECONNECT":
        if (!wasOnStream) throw error;
        this.mayStream = false;
        return "NOW";
      case "RESEND":
        if (performance.now() >= this.end) throw error;
        this.mayStream = false;
        return "NOW";
      case "FIND_LEADER":
        if (wasOnStream) {
          this.mayStream = false; // A node forwards only unary calls.
          return "NOW";
        }
        this.nodes.leave(channel);
        break;
      case "RETRY":
        this.nodes.leave(channel, { isOverloaded: event === "OVERLOADED" });
        break;
      case "USE_HEADROOM":
        this.needsHeadroom = true;
        break;
      default:
        action satisfies never;
    }
    this.mayStream = this.lostStreams < 2; // A proxy may end every stream before the answer.
    return "LATER";
  }
}

function eventOfOutcome({ failure, by }: Outcome<unknown>): Event {
  if (by !== "end") return eventOf(new KvorumError(failure!));
  // A node ends a stream only when it has answered all calls that it has begun.
  return isFromNode(failure!) ? "WRONG_NODE" : "ENDED";
}
