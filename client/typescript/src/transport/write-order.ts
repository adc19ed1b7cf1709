// Keeps the writes to one key in the order of their calls. This module does no I/O.
//
// An attempt travels in a *lane*, in which the node executes calls in the order of their sending.
// A write may be sent if the unfinished writes before it, for each of its keys, are in the same lane.
// Otherwise it waits. Retries follow the same rule, so the order also holds through a failover.
//
// Only a stream is a lane, because a node occasionally swaps unary RPCs. Writes with the same effect
// on a key need no lane, because a round trip for each would be too slow for a counter or a tag.
import { isDeepStrictEqual } from "node:util";
import type { Transaction } from "../generated/kvorumpb/v1/command.js";
import { textOf } from "../base/partitions.js";

/** An element of the list of the unfinished writes to one key. */
type Link = {
  key: string;
  turn: Turn;
  effect: Effect;
  before?: Link;
  after?: Link;
  /** Whether all writes before this one were in its lane, or had its effect, when it was sent. */
  isInLine?: boolean;
  isAlike?: boolean;
};

/** What a write does to a key: a put, a touch, or only adding and counting toward a rate limit. */
type Effect = object | "counts" | "other";

const isSame = (one: Effect, other: Effect) => one !== "other" && isDeepStrictEqual(one, other);

/** The place of one write among the unfinished ones. */
export class Turn {
  readonly links: Link[] = [];
  /** Deletions of ranges do not wait for each other, so no write may follow one in its lane. */
  hasRange = false;
  /** Undefined unless an attempt is in progress that other writes may follow. */
  private lane?: object;
  wake?: () => void;
  /** Whether an attempt may have been applied. */
  isInDoubt = false;

  /** Whether an unfinished write to one of its keys has another effect. */
  get needsLane(): boolean {
    return this.links.some(({ before, effect }) => before && !isSame(before.effect, effect));
  }

  /** Whether each write before this one is in a lane, or has ended. */
  get isNext(): boolean {
    return this.links.every(({ before }) => !before || before.turn.lane);
  }

  /** Returns false if an attempt in this lane could overtake an earlier write. */
  enter(lane: object): boolean {
    for (const link of this.links) {
      const { before, effect } = link;
      const isSecond = !before?.before;
      link.isInLine = !before || (before.turn.lane === lane && (isSecond || before.isInLine));
      link.isAlike = !before || (isSame(before.effect, effect) && (isSecond || before.isAlike));
      if (!link.isInLine && !link.isAlike) return false;
    }
    if (this.hasRange) return true;
    this.lane = lane;
    for (const { after } of this.links) after?.turn.wake?.();
    return true;
  }

  exit(): void {
    this.lane = undefined;
  }

  /** Waits until a write before this one is sent, or ends. */
  change(): Promise<void> {
    return new Promise((resolve) => (this.wake = resolve));
  }
}

export class WriteOrder {
  private readonly newest = new Map<string, Link>();
  /** The unfinished deletions of ranges. Each one is in the lists of all keys in its range. */
  private readonly ranges = new Map<Turn, ((key: string) => boolean)[]>();

  begin({ operations, otherwise }: Transaction): Turn {
    const turn = new Turn();
    for (const step of [...operations, ...otherwise]) {
      const single = step.put ?? step.delete ?? step.add ?? step.touch;
      const effect = step.put ?? step.touch ?? (step.delete ? "other" : "counts");
      for (const { key } of single ? [single] : (step.rateLimit?.limits ?? [])) {
        this.join(textOf(key), turn, effect);
      }
      if (step.append) this.join(`${textOf(step.append.prefix)}state`, turn, "other");
      const range = step.deleteRange?.range;
      if (range) {
        const [start, end] = [textOf(range.start), textOf(range.end)];
        const has = (key: string) => start <= key && key < end;
        for (const key of this.newest.keys()) if (has(key)) this.append(key, turn);
        this.ranges.set(turn, [...(this.ranges.get(turn) ?? []), has]);
        turn.hasRange = true;
      }
    }
    return turn;
  }

  end(turn: Turn): void {
    this.ranges.delete(turn);
    for (const { key, before, after } of turn.links) {
      if (before) before.after = after;
      if (after) after.before = before;
      else if (before) this.newest.set(key, before);
      else this.newest.delete(key);
      after?.turn.wake?.();
    }
  }

  private join(key: string, turn: Turn, effect: Effect): void {
    if (!this.newest.has(key)) {
      for (const [other, all] of this.ranges)
        if (all.some((has) => has(key))) this.append(key, other);
    }
    this.append(key, turn, effect);
  }

  private append(key: string, turn: Turn, effect: Effect = "other"): void {
    const before = this.newest.get(key);
    if (before?.turn === turn) {
      if (!isSame(before.effect, effect)) before.effect = "other";
      return;
    }
    const link = { key, turn, effect, before };
    if (before) before.after = link;
    this.newest.set(key, link);
    turn.links.push(link);
  }
}
