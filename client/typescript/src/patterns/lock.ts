// A lock that is renewed while it is held. Callers in all languages get it in the order of asking.
//
// Each caller has a record that expires. An attempt writes it, and lists the keys of all callers.
// The first caller holds the lock, and each other one watches the record before its own.
//
// The store refuses a caller with a check, in the transaction that would otherwise serve it. If the
// caller decided itself, its record would keep others out for a further round trip.
import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { CALL, callable, nonNegative, type OptionsOf, options } from "../base/arguments.js";
import { positive, type Rest, text } from "../base/arguments.js";
import { outsideTransaction } from "../base/transaction-guard.js";
import { type Change, include } from "../calls/change.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { escapePart, prefixRange, toJson, utf8 } from "../base/encoding.js";
import { clientError, KvorumError } from "../base/errors.js";
import { Check_Comparison } from "../generated/kvorumpb/v1/command.js";
import { keyOfPrefix, partitionOf } from "../base/partitions.js";
import { following } from "../base/signals.js";
import { clearTimeout, MAX_TIMER_MS, performance, setTimeout, sleep } from "../base/timers.js";
import { Lease } from "./shared/lease.js";

const LOCK = options({
  /** If its holder dies, the lock is free after this time. The default is 30 seconds. */
  ttlMs: positive,
  /** How long others may keep the caller waiting. 0 does not wait. By default, there is no limit. */
  waitMs: nonNegative,
  /** The name that `kvorum lock show` prints. The default is the host and the process. */
  owner: text,
});
/** The signal ends the waiting. It has no effect once the lock is held. */
const ACQUIRE = options({ signal: CALL.fields.signal });
export type LockOptions = OptionsOf<typeof LOCK>;

const MAX_CALLERS = 1_000;
/** How often a caller writes its record if each answer arrives after the record has expired. */
const MAX_ATTEMPTS = 5;
/** A watch usually reports an expiry within this time, but can be minutes late. */
const EXPIRY_GRACE_MS = 500;
/** A watch on a frozen node is silent, so a waiter also reads. The pauses end: long waits are free. */
const READ_PAUSES_MS = [200, 200, 400, 800, 1_600, 3_200];
/**
 * How long a caller whose time is over waits for the decision of the store, in addition to twice the
 * duration of its first attempt. With a fixed time, a slow store would serve nobody.
 */
const LAST_TRY_MS = 1_000;
const DEFAULT_TTL_MS = 30_000;

/** The calls of `run` whose work has led to the present code. `signal` is that of their `Held`. */
const runs = new AsyncLocalStorage<{ id: string; signal: AbortSignal }[]>();

const outerRuns = () => (runs.getStore() ?? []).filter(({ signal }) => !signal.aborted);

async function runWork<T>(id: string, held: Held, work: (held: Held) => T) {
  return await runs.run([...outerRuns(), { id, signal: held.signal }], work, held);
}

/** What an attempt has shown. `ahead` is the caller just before this one, unless it holds the lock. */
type Place = { revision: bigint; created?: bigint; ahead?: { key: string; ttlMs?: number } };

/** A lock that a caller has acquired. `await using` releases it. It can be destructured. */
export interface Held extends AsyncDisposable {
  /** Higher than the token of every earlier holder, so another system can refuse lower ones. */
  readonly fencingToken: bigint;
  /** Aborts when the lock is lost or released. A blocked event loop delays this: use `check`. */
  readonly signal: AbortSignal;
  /** Lets a transaction fail if the lock is no longer held, and returns the transaction. */
  check<T extends Change>(change: T): T;
  /** Returns false if the lock was lost before. After two seconds, it goes on in the background. */
  release(): Promise<boolean>;
}

export class Lock {
  private readonly prefix: string;
  private readonly id: string;
  private readonly options: LockOptions;

  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    given?: LockOptions,
  ) {
    checkClient(kv);
    this.prefix = `lock:${escapePart(name)}:`;
    this.id = `${kv.namespace}/${this.prefix}`;
    this.options = LOCK(given);
  }

  /**
   * Calls `work` with the lock, and returns its result. Throws an error with the reason
   * LOCK_TIMEOUT after `waitMs`, and with LOCK_LOST if the lock was lost before `work` has ended.
   */
  async run<T>(work: (held: Held) => T, ...rest: Rest<OptionsOf<typeof ACQUIRE>>) {
    callable(work);
    const held = await this.acquire(...rest);
    let isReleased: Promise<boolean> | undefined;
    const release = () => (isReleased ??= held.release());
    const given = { ...held, release, [Symbol.asyncDispose]: async () => void (await release()) };
    const [outcome] = await Promise.allSettled([runWork(this.id, given, work)]);
    const cause = outcome.status === "rejected" ? outcome.reason : undefined;
    if (!(await release())) {
      const message = `the lock ${JSON.stringify(this.name)} was lost during its work`;
      throw Object.assign(clientError("LOCK_LOST", message), { cause });
    }
    if (outcome.status === "rejected") throw cause;
    return outcome.value;
  }

  /** Returns the lock, to be released later. Throws with the reason LOCK_TIMEOUT after `waitMs`. */
  async acquire(...rest: Rest<OptionsOf<typeof ACQUIRE>>): Promise<Held> {
    const held = await this.tryAcquire(...rest);
    if (held) return held;
    const problem = `the lock ${JSON.stringify(this.name)} was not free in ${this.options.waitMs} ms`;
    throw clientError("LOCK_TIMEOUT", `${problem} (tryAcquire returns undefined instead)`);
  }

  /** Like `acquire`, but returns undefined after `waitMs`. Test the result before you use it. */
  async tryAcquire(...rest: Rest<OptionsOf<typeof ACQUIRE>>): Promise<Held | undefined> {
    const { signal } = ACQUIRE(...rest);
    const {
      ttlMs = DEFAULT_TTL_MS,
      waitMs = Infinity,
      owner = `${hostname()}:${process.pid}`,
    } = this.options;
    const [{ kv }, outer] = [this, outerRuns().find(({ id }) => id === this.id)];
    await kv.ready({ signal });
    const name = this.name.replace(/[%:\0]/g, "_");
    kv.checkPattern(kv.isPartitioned ? `{${name.replace(/[{}]/g, "_")}}` : name);
    const { token, key, partition } = this.drawKey();
    const lease = new Lease(kv.forLease({ partition }), key, toJson({ owner, token }), ttlMs);
    const stop = following(signal, kv.closing);
    // `close` finishes only those calls that begin at once, and the record would block others.
    const leave = () => void lease.release();
    kv.closing.addEventListener("abort", leave);
    let [timer, isLate]: [NodeJS.Timeout?, boolean?] = [];
    try {
      const began = performance.now();
      let place = await (waitMs ? this.attempt(lease, signal) : this.tryAtOnce(lease, signal));
      if (place?.ahead && waitMs) {
        const timeoutMs = LAST_TRY_MS + 2 * Math.ceil(performance.now() - began);
        const giveUp = () => {
          isLate = true;
          stop.abort();
        };
        if (waitMs <= MAX_TIMER_MS) timer = setTimeout(giveUp, waitMs);
        else if (outer && waitMs === Infinity) {
          // The work may only have started this call, without awaiting it, so it gets some time.
          const refuse = () => outer.signal.aborted || stop.abort(nested(this.name));
          timer = setTimeout(refuse, Math.min(ttlMs, DEFAULT_TTL_MS));
        }
        try {
          while (place.ahead) {
            await this.waitFor(place.ahead, place.revision, following(stop.signal, lease.signal));
            stop.signal.throwIfAborted();
            place = await this.attempt(lease, stop.signal);
          }
        } catch (error) {
          if (!isLate) throw error;
          place = await this.tryLast(lease, place.created!, timeoutMs, signal);
        }
      }
      if (place && !place.ahead) return this.held(lease, place.revision);
    } catch (error) {
      leave();
      throw stop.signal.aborted && !isLate ? stop.signal.reason : error;
    } finally {
      clearTimeout(timer);
      kv.closing.removeEventListener("abort", leave);
      stop.abort();
    }
    await lease.release();
    return undefined;
  }

  /** With partitions, all callers are in that of the name. Each draws a key of this partition. */
  private drawKey() {
    const { partitions } = this.kv.space;
    const isSpread = partitions > 1 && !keyOfPrefix(utf8(this.prefix));
    const partition = isSpread ? partitionOf(utf8(this.name), partitions) : undefined;
    for (;;) {
      const token = randomBytes(8).toString("hex");
      const key = utf8(this.prefix + token);
      if (!isSpread || partitionOf(key, partitions) === partition) return { token, key, partition };
    }
  }

  private held(lease: Lease, fencingToken: bigint): Held {
    const [{ kv }, { signal }] = [this, lease];
    const letClose = kv.space.connection.delayClose();
    signal.addEventListener("abort", () => kv.closing.aborted || letClose());
    const release = () => lease.release().finally(letClose);
    const check = <T extends Change>(change: T) => {
      include(change, kv, { checks: [lease.check] });
      return change;
    };
    const dispose = async () => void (await release());
    return { fencingToken, signal, check, release, [Symbol.asyncDispose]: dispose };
  }

  /** Writes the record only if the lock has no callers. */
  private async tryAtOnce(lease: Lease, signal?: AbortSignal): Promise<Place | undefined> {
    const checks = [{ range: prefixRange(this.prefix), exists: false }];
    const result = await lease.write({ checks }, { signal });
    if (!result) return this.attempt(lease, signal); // The caller may have a place already.
    return result.succeeded ? { revision: result.revision } : undefined;
  }

  /** Ends the waiting: writes the record if it is the first one, and otherwise deletes it. */
  private async tryLast(lease: Lease, created: bigint, timeoutMs: number, signal?: AbortSignal) {
    const [{ key }, range] = [lease.check, prefixRange(this.prefix)];
    const checks = [
      { key, createdRevision: created },
      { range, createdRevision: created - 1n, comparison: Check_Comparison.GREATER },
    ];
    const result = await lease
      .write({ checks, otherwise: [{ delete: { key } }] }, { signal, timeoutMs })
      .catch((error) => {
        if (signal?.aborted || this.kv.closing.aborted) throw error;
      }); // After other errors, the release outlasts an outage.
    if (result && !result.succeeded) lease.forget();
    return result?.succeeded ? { revision: result.revision } : undefined;
  }

  /** Writes the record, and finds its place. */
  private async attempt(lease: Lease, signal?: AbortSignal): Promise<Place> {
    const list = { range: prefixRange(this.prefix), limit: 2 * MAX_CALLERS, keysOnly: true };
    for (let attempts = 0; attempts < MAX_ATTEMPTS; attempts++) {
      const result = await lease.write({ operations: [{ list }] }, { signal });
      if (!result) continue;
      const { records, more } = result.results[1].list!;
      records.sort((a, b) => Number(a.createdRevision - b.createdRevision));
      const position = records.findIndex(({ key }) => key.equals(lease.check.key));
      if (more || position >= MAX_CALLERS) {
        throw clientError("LIMIT_EXCEEDED", `more than 1,000 callers wait for ${this.prefix}`);
      }
      if (!position) return { revision: result.revision };
      const { key, expireTimeMs } = records[position - 1];
      const ttlMs = expireTimeMs ? Number(expireTimeMs - result.logTimeMs) : undefined;
      const created = records[position].createdRevision;
      return { revision: result.revision, created, ahead: { key: key.toString(), ttlMs } };
    }
    const message = "the store needs more time for an answer than the ttlMs of the lock";
    throw clientError("DEADLINE_EXCEEDED", message, { isOutage: true });
  }

  /** Returns when the caller ahead may have left, or when `waiting` aborts. */
  private async waitFor(
    ahead: { key: string; ttlMs?: number },
    since: bigint,
    waiting: AbortController,
  ) {
    const [{ key }, { signal }] = [ahead, waiting];
    const watching = async () => {
      for await (const _ of this.kv.watch({ key, since, puts: false, signal })) return;
    };
    const reading = async () => {
      for (let [leftMs, reads] = [ahead.ttlMs, 0]; leftMs !== 0; reads++) {
        const pauseMs = READ_PAUSES_MS[reads] ?? MAX_TIMER_MS;
        await sleep(Math.min((leftMs ?? Infinity) + EXPIRY_GRACE_MS, pauseMs), 0, { signal });
        leftMs = await this.kv.ttl(key, { signal }).catch(() => 1); // It outlasts an outage.
      }
    };
    try {
      await outsideTransaction(() => Promise.race([watching(), reading()]));
    } catch (error) {
      const mayPass =
        error instanceof KvorumError && (error.isOutage || error.reason === "COMPACTED");
      if (!signal.aborted && !mayPass) throw error;
    } finally {
      waiting.abort();
    }
  }
}

function nested(name: string): TypeError {
  return new TypeError(
    `the work of the lock ${JSON.stringify(name)} waits for the same lock, which is not ` +
      "reentrant: pass `held` to the inner function, or give waitMs if the work does not await it",
  );
}
