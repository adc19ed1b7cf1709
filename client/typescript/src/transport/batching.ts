// Decides when a session sends its waiting calls. This module does no I/O.
//
// A message costs a node about as much as twenty calls in it. While many calls are in progress, new
// ones therefore wait until the last message gets its first answer. A read does not wait for a
// write, which may need a slow disk, and no call waits much longer than an answer usually takes.

/** With at most this many unanswered calls, latency matters more than the size of a message. */
const FEW_CALLS = 8;
const MIN_WAIT_MS = 4;
const MAX_WAIT_MS = 500;

/** The timing of all calls, or of the reads. IDs ascend in the order in which calls are sent. */
export class Batching {
  /** The last message, until it gets its first answer. */
  private unanswered?: { firstId: number; sentAt: number };
  private answerMs = [0];

  noteMessage(firstId: number, now: number): void {
    this.unanswered = { firstId, sentAt: now };
  }

  noteAnswer(id: number, now: number): void {
    if (!this.unanswered || id < this.unanswered.firstId) return;
    this.answerMs = [...this.answerMs.slice(-3), now - this.unanswered.sentAt];
    this.unanswered = undefined;
  }

  /** Returns when the next message is due. `calls` includes those that were sent. */
  dueAt(calls: number): number {
    if (!this.unanswered || calls <= FEW_CALLS) return -Infinity;
    const waitMs = Math.max(2 * Math.min(...this.answerMs), MIN_WAIT_MS);
    return this.unanswered.sentAt + Math.min(waitMs, MAX_WAIT_MS);
  }
}
