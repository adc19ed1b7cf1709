// The record of one caller of a lock or of the writer of a stream, which exists while it is renewed.
//
// The caller counts the TTL from the moment at which it has sent the last successful write. It
// therefore considers the record lost before the store does.
import { outsideTransaction } from "../../base/transaction-guard.js";
import type { CallOptions } from "../../base/arguments.js";
import type { Kvorum } from "../../calls/client.js";
import { clientError, hasReason, type KvorumError } from "../../base/errors.js";
import type { DeepPartial, Transaction } from "../../generated/kvorumpb/v1/command.js";
import { following } from "../../base/signals.js";
import { clearTimeout, MAX_TIMER_MS, performance, setTimeout, sleep } from "../../base/timers.js";
import { untraced } from "../../base/tracing.js";

const RENEWALS_PER_TTL = 3;
/** The share of the TTL that the caller relies on. The rest allows for a slower clock. */
const SAFE_SHARE = 0.99;
const RETRY_MS = 200;
const RELEASE_WAIT_MS = 2_000;

/** The timer does not keep the program running. */
const after = (ms: number, act: () => void) =>
  setTimeout(act, Math.min(Math.max(ms, 0), MAX_TIMER_MS)).unref();

export class Lease {
  /** Holds while the record exists. */
  readonly check: { key: Buffer; value: Buffer };
  /** Each write begins a new term, which ends when the record is lost or released. */
  private term = new AbortController();
  private endsAt = 0;
  private mayExist = false;

  constructor(
    private readonly kv: Kvorum,
    key: Buffer,
    value: Buffer,
    private readonly ttlMs: number,
  ) {
    this.check = { key, value };
  }

  get signal(): AbortSignal {
    return this.term.signal;
  }

  /** Writes the record, with further parts. Returns undefined if the answer is late or lost. */
  async write(parts: DeepPartial<Transaction>, limits: CallOptions) {
    this.term.abort();
    const [sentAt, existed] = [performance.now(), this.mayExist];
    const put = { ...this.check, ttlMs: BigInt(this.ttlMs) };
    const writing = { ...parts, operations: [{ put }, ...(parts.operations ?? [])] };
    try {
      this.mayExist = true;
      const result = await this.kv.txn(writing, { ...limits, repeats: true });
      if (!result.succeeded) {
        this.mayExist = existed;
        return result;
      }
      if (performance.now() >= sentAt + this.ttlMs * SAFE_SHARE) return undefined;
      this.kv.closing.throwIfAborted();
      this.adopt(sentAt);
      return result;
    } catch (error) {
      if (hasReason(error, "RESULT_FORGOTTEN")) return undefined;
      this.mayExist &&= existed || !!(error as KvorumError).mayBeApplied;
      throw error;
    }
  }

  /** Renews a record that the caller has written, with a call that it has sent at this time. */
  adopt(sentAt: number): void {
    this.mayExist = true;
    this.term = following(this.kv.closing);
    if (!this.signal.aborted)
      outsideTransaction(() => untraced(() => this.keep(this.term, sentAt)));
  }

  /** Ends the renewals of a record that the caller has deleted itself. */
  forget(): void {
    this.term.abort();
    this.mayExist = false;
  }

  /** Deletes the record. Returns whether it has existed until now. It never throws. */
  async release(): Promise<boolean> {
    const wasHeld = !this.signal.aborted && performance.now() < this.endsAt;
    this.term.abort(clientError("LOCK_LOST", "the lock was released"));
    if (!this.mayExist) return false;
    this.mayExist = false;
    return new Promise((resolve) => {
      const timer = setTimeout(() => resolve(wasHeld), RELEASE_WAIT_MS);
      void outsideTransaction(() => this.delete()).then((mayHaveExisted) => {
        clearTimeout(timer);
        resolve(wasHeld && mayHaveExisted);
      });
    });
  }

  private async delete(): Promise<boolean> {
    const deleting = { checks: [this.check], operations: [{ delete: { key: this.check.key } }] };
    const end = performance.now() + this.ttlMs;
    do {
      try {
        return (await this.kv.forLease({ purpose: "release" }).txn(deleting)).succeeded;
      } catch (error) {
        if (!(error as KvorumError).isOutage) break; // The record expires by itself.
        await sleep(RETRY_MS, undefined, { ref: false });
      }
    } while (performance.now() < end);
    return true;
  }

  /** Renews the record until the term ends. */
  private keep(term: AbortController, writtenAt: number): void {
    const { signal } = term;
    const touch = { key: this.check.key, ttlMs: BigInt(this.ttlMs) };
    const lose = () => term.abort(clientError("LOCK_LOST", "the lock was lost"));
    const kv = this.kv.forLease({ purpose: "renewal" });
    let renewal: NodeJS.Timeout;
    let expiry: NodeJS.Timeout;
    const countFrom = (sentAt: number) => {
      clearTimeout(expiry);
      this.endsAt = sentAt + this.ttlMs * SAFE_SHARE;
      expiry = after(this.endsAt - performance.now(), lose);
      renewal = after(sentAt + this.ttlMs / RENEWALS_PER_TTL - performance.now(), renew);
    };
    const renew = () => {
      const sentAt = performance.now();
      if (sentAt >= this.endsAt) return lose();
      const renewing = { checks: [this.check], operations: [{ touch }] };
      kv.txn(renewing, { useHeadroom: true, signal }).then(
        ({ succeeded }) => (succeeded && !signal.aborted ? countFrom(sentAt) : lose()),
        () => signal.aborted || (renewal = after(RETRY_MS, renew)),
      );
    };
    countFrom(writtenAt);
    signal.addEventListener("abort", () => [renewal, expiry].forEach(clearTimeout));
  }
}
