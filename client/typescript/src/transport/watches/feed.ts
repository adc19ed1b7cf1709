// One watch on the nodes: its position, and the changes that its reader has not taken.
//
// The node pauses a watch after 512 KiB, and it continues when its reader has taken all changes. A
// watch ends with COMPACTED if its revision may have another meaning now: the cluster was restored,
// the leader has not reached the revision, or the revision was the newest one at another log time.
import { clientError, type KvorumError } from "../../base/errors.js";
import type {
  BeginWatch,
  Changes,
  Progress,
  WatchBegun,
} from "../../generated/kvorumpb/v1/watch.js";

const GONE_BACK = "the cluster has returned to an older state";

export interface FeedOwner {
  /** Finds a stream for the watch. */
  place(feed: Feed): void;
  forget(feed: Feed): void;
}

/** What a watch asks of the stream that carries it. */
export interface FeedCarrier {
  /** Lets the node continue a watch that it has paused. */
  resume(feed: Feed): void;
  remove(feed: Feed): void;
}

export class Feed {
  stream?: FeedCarrier;
  /** The ID of the watch on its stream. */
  id = 0n;
  isPaused = false;
  hasBegun = false;
  /** Why the attempts have failed since a node last began the watch. */
  obstacle?: KvorumError;
  private clusterId = "";
  /** A log time at which the position was the newest revision. 0 if none is known. */
  private logTimeMs = 0n;
  /** The parts of a revision that is not complete yet. */
  private parts: Changes[] = [];
  private readonly heard: Changes[] = [];
  private failure?: { error: unknown };
  private wake?: () => void;

  /**
   * `begin.afterRevision` is the position: the last revision that was received completely.
   * `newest` asks the leader for its revision. `isConfirmed` says whether a node has confirmed
   * that the store has reached the position.
   */
  constructor(
    private readonly owner: FeedOwner,
    readonly begin: BeginWatch & { afterRevision: bigint },
    readonly newest: () => Promise<bigint>,
    private isConfirmed: boolean,
  ) {}

  /** Returns the next revision. One without changes reports the beginning, or progress. */
  async next(): Promise<Changes> {
    while (!this.heard.length) {
      if (this.failure) throw this.failure.error;
      await new Promise<void>((resolve) => (this.wake = resolve));
    }
    const changes = this.heard.shift()!;
    this.resumeIfRead();
    return changes;
  }

  /** Ends the watch. Its reader gets the error after the changes that have arrived. */
  fail(error: unknown): void {
    this.failure ??= { error };
    this.stream?.remove(this);
    this.owner.forget(this);
    this.wake?.();
  }

  /** Ends the watch, and drops its changes. */
  abort(reason: unknown): void {
    [this.heard.length, this.failure] = [0, { error: reason }];
    this.fail(reason);
  }

  onBegun({ revision, logTimeMs, nextLogTimeMs }: WatchBegun, clusterId: string): void {
    const seenMs = this.logTimeMs;
    if ((this.clusterId ||= clusterId) !== clusterId) {
      this.fail(withoutHistory("the cluster was restored"));
    } else if (seenMs && (seenMs < logTimeMs || seenMs > (nextLogTimeMs || seenMs))) {
      this.fail(withoutHistory(GONE_BACK));
    } else {
      [this.hasBegun, this.isConfirmed, this.obstacle, this.parts] = [true, true, undefined, []];
      this.onProgress({ revision, logTimeMs: seenMs || logTimeMs });
    }
  }

  /** Other watches can get the same object, if it has a whole revision. */
  onChanges(last: Changes): void {
    if (!last.partial && !this.parts.length) this.add(last);
    else if (this.parts.push(last) && !last.partial) this.add(joined(this.parts.splice(0)));
  }

  onProgress({ revision, logTimeMs }: Progress): void {
    if (revision < this.begin.afterRevision) return;
    if (this.heard.at(-1)?.changes.length === 0) this.heard.pop(); // Nobody has taken that report.
    this.add({ revision, logTimeMs, changes: [], partial: false });
  }

  onPaused(): void {
    this.isPaused = true;
    this.resumeIfRead();
  }

  /** Ends the watch if it is ahead of the revision that the leader has had afterwards. */
  checkReached(newest: bigint): void {
    if (this.begin.afterRevision <= newest) this.isConfirmed = true;
    else if (this.isConfirmed) this.fail(withoutHistory(GONE_BACK));
    else if (this.obstacle?.reason === "FUTURE_REVISION") this.fail(this.obstacle);
  }

  private add(changes: Changes): void {
    [this.begin.afterRevision, this.logTimeMs] = [changes.revision, changes.logTimeMs];
    this.heard.push(changes);
    this.wake?.();
  }

  private resumeIfRead(): void {
    if (!this.isPaused || this.heard.length || this.failure) return;
    this.isPaused = false;
    if (this.stream) this.stream.resume(this);
    else this.owner.place(this);
  }
}

function joined(parts: Changes[]): Changes {
  const changes: Changes["changes"] = [];
  for (const change of parts.flatMap((part) => part.changes)) {
    const record = changes.at(-1)?.record;
    if (change.continued) record!.value = Buffer.concat([record!.value, change.record!.value]);
    else changes.push(change);
  }
  return { ...parts.at(-1)!, changes };
}

function withoutHistory(why: string): KvorumError {
  const advice = "read the current data, and start a new watch";
  return clientError("COMPACTED", `${why}, without the history of this watch: ${advice}`);
}
