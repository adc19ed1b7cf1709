// A lock that is renewed while it is held. Callers in all languages get it in the order of asking.
//
// Each caller has a record that expires. An attempt writes it, and lists the keys of all callers.
// The first caller holds the lock, and each other one watches the record before its own.
import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { CALL, callable, checkClient, nonNegative, type OptionsOf, options } from "../arguments.js";
import { positive, type Rest, text } from "../arguments.js";
import { outsideTransaction } from "../transaction-guard.js";
import { type Change, include } from "../change.js";
import type { Kvorum } from "../client.js";
import { escapePart, prefixRange, toJson, utf8 } from "../encoding.js";
import { clientError, KvorumError } from "../errors.js";
import { following } from "../signals.js";
import { clearTimeout, MAX_TIMER_MS, setTimeout, sleep } from "../timers.js";
import { Lease } from "./lease.js";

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
const DEFAULT_TTL_MS = 30_000;

/** The calls of `run` whose work has led to the present code. `signal` is that of their `Held`. */
const runs = new AsyncLocalStorage<{ id: string; signal: AbortSignal }[]>();

const outerRuns = () => (runs.getStore() ?? []).filter(({ signal }) => !signal.aborted);

async function runWork<T>(id: string, held: Held, work: (held: Held) => T) {
  return await runs.run([...outerRuns(), { id, signal: held.signal }], work, held);
}

/** A lock that a caller has acquired. Its fields and functions can be destructured. */
export interface Held {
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
    const what = `the lock ${JSON.stringify(this.name)}`;
    if (!held)
      throw clientError("LOCK_TIMEOUT", `${what} was not free in ${this.options.waitMs} ms`);
    let isReleased: Promise<boolean> | undefined;
    const release = () => (isReleased ??= held.release());
    const [outcome] = await Promise.allSettled([runWork(this.id, { ...held, release }, work)]);
    const cause = outcome.status === "rejected" ? outcome.reason : undefined;
    if (!(await release())) {
      throw Object.assign(clientError("LOCK_LOST", `${what} was lost during its work`), { cause });
    }
    if (outcome.status === "rejected") throw cause;
    return outcome.value;
  }

  /** Returns undefined if the lock is not free within `waitMs`. Otherwise, release it later. */
  async acquire(...rest: Rest<OptionsOf<typeof ACQUIRE>>): Promise<Held | undefined> {
    const { signal } = ACQUIRE(...rest);
    const {
      ttlMs = DEFAULT_TTL_MS,
      waitMs = Infinity,
      owner = `${hostname()}:${process.pid}`,
    } = this.options;
    const [{ kv }, outer] = [this, outerRuns().find(({ id }) => id === this.id)];
    await kv.ready({ signal });
    kv.checkPattern(this.name.replace(/[%:\0]/g, "_"));
    const token = randomBytes(8).toString("hex");
    const lease = new Lease(kv, utf8(this.prefix + token), toJson({ owner, token }), ttlMs);
    const stop = following(signal, kv.closing);
    // `close` finishes only those calls that begin at once, and the record would block others.
    const leave = () => void lease.release();
    kv.closing.addEventListener("abort", leave);
    let [timer, isLate]: [NodeJS.Timeout?, boolean?] = [];
    try {
      let { revision, ahead } = await this.attempt(lease, signal);
      if (ahead && waitMs) {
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
        while (ahead) {
          await this.waitFor(ahead, revision, following(stop.signal, lease.signal));
          stop.signal.throwIfAborted();
          ({ revision, ahead } = await this.attempt(lease, stop.signal));
        }
      }
      if (!ahead) {
        const check = <T extends Change>(change: T) => {
          include(change, kv, { checks: [lease.check] });
          return change;
        };
        return {
          fencingToken: revision,
          signal: lease.signal,
          check,
          release: () => lease.release(),
        };
      }
    } catch (error) {
      if (!isLate) {
        leave();
        throw stop.signal.aborted ? stop.signal.reason : error;
      }
    } finally {
      clearTimeout(timer);
      kv.closing.removeEventListener("abort", leave);
      stop.abort();
    }
    await lease.release();
    return undefined;
  }

  /** Writes the record. Returns the caller just ahead, unless this one holds the lock. */
  private async attempt(lease: Lease, signal?: AbortSignal) {
    const list = { range: prefixRange(this.prefix), limit: 2 * MAX_CALLERS, keysOnly: true };
    for (let attempts = 0; attempts < MAX_ATTEMPTS; attempts++) {
      const result = await lease.write({ list }, signal);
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
      return { revision: result.revision, ahead: { key: key.toString(), ttlMs } };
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
      for (let leftMs = ahead.ttlMs; leftMs !== 0;) {
        await sleep(Math.min((leftMs ?? Infinity) + EXPIRY_GRACE_MS, MAX_TIMER_MS), 0, { signal });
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
