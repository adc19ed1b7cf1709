// A local copy of the feature flags, which a watch keeps up to date. flags.ts has their rules.
//
// The copy has the state of one revision, and the later writes of this process. In an outage,
// checks use the last copy.
import { boolean, type CallOptions, checkClient, type Rest, wrongType } from "../arguments.js";
import { outsideTransaction } from "../transaction-guard.js";
import type { Kvorum } from "../client.js";
import { checkName, prefixRange, utf8 } from "../encoding.js";
import { clientError, type KvorumError } from "../errors.js";
import { typeOf } from "../json.js";
import { performance, sleep } from "../timers.js";
import { untraced } from "../tracing.js";
import { type Context, decide, decode, type Flag, flagOf, putFlag } from "./flags.js";

/** Three times the interval in which the store confirms that nothing has changed. */
const STALE_MS = 15_000;
const RELOAD_PAUSE_MS = 500;

const opened = new WeakMap<Kvorum, Map<string, Promise<FeatureFlags>>>();

export class FeatureFlags {
  /** An invalid record is represented by its error, and affects no other flag. */
  private flags?: Map<string, Flag | Error>;
  private revision = 0n;
  /** The writes of this process that the watch has not reported yet. */
  private readonly written = new Map<string, { flag?: Flag; revision: bigint }>();
  private heardAt = -Infinity;
  /** Why the last attempt to load the flags has failed. */
  private failure?: KvorumError;

  private constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
  ) {}

  /**
   * Loads the flags, and updates them until the client is closed. All calls with the same name
   * share one copy. If the store does not answer within the timeout of the client, checks return
   * their defaults until it does.
   */
  static async open(kv: Kvorum, name = "flag"): Promise<FeatureFlags> {
    checkClient(kv).checkPattern(name);
    const sets = opened.get(kv) ?? new Map();
    if (!sets.has(name)) {
      const starting = outsideTransaction(() => new FeatureFlags(kv, name).start());
      starting.catch(() => sets.delete(name));
      opened.set(kv, sets.set(name, starting));
    }
    return sets.get(name);
  }

  /** Whether the store has not sent a message for 15 seconds. */
  get isStale(): boolean {
    return performance.now() - this.heardAt > STALE_MS;
  }

  /**
   * Whether the flag is on for the context. If the flag is unknown, invalid or not loaded, this
   * returns `fallback`, or throws without one.
   */
  isEnabled(name: string, context?: Context, fallback?: boolean): boolean {
    if (fallback !== undefined) boolean(fallback);
    const flag = this.find(name, context);
    if (!(flag instanceof Error)) return decide(flag, context).enabled;
    if (fallback === undefined) throw flag;
    return fallback;
  }

  /** Returns the value of the variant, or `fallback` if there is none of the same JSON type. */
  value<T>(name: string, context: Context | undefined, fallback: T): T {
    const flag = this.find(name, context);
    if (flag instanceof Error) return fallback;
    const { enabled, variant, value } = decide(flag, context);
    if (!variant && Object.keys(flag.variants).length) return fallback;
    const chosen = variant ? structuredClone(value) : enabled;
    return fallback == null || typeOf(chosen) === typeOf(fallback) ? (chosen as T) : fallback;
  }

  /** Creates or replaces a flag, and returns its revision. Without rules, it is off for all. */
  async set(name: string, rules: Partial<Flag>, ...rest: Rest<CallOptions>): Promise<bigint> {
    const flag = flagOf(name, rules);
    const { revision } = await putFlag(this.kv.within(...rest), this.key(name), flag);
    return this.remember(name, flag, revision);
  }

  /** Turns a flag on for all users, and creates it if necessary. Returns its revision. */
  async turnOn(name: string, ...rest: Rest<CallOptions>): Promise<bigint> {
    return this.change(this.kv.within(...rest), name, { enabled: true, percentage: 100 });
  }

  /** Turns a flag off for all users, and keeps its rules. Returns its revision. */
  async turnOff(name: string, ...rest: Rest<CallOptions>): Promise<bigint> {
    return this.change(this.kv.within(...rest), name, { enabled: false });
  }

  /** Returns whether the flag existed. */
  async delete(name: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    const operations = [{ delete: { key: this.key(name) } }];
    const { results, revision } = await this.kv.within(...rest).txn({ operations });
    this.remember(name, undefined, revision);
    return results[0].delete!.deleted;
  }

  private key(name: string): Buffer {
    return utf8(`${this.name}:${checkName(name)}`);
  }

  private find(name: string, context: Context | undefined): Flag | Error {
    if (context != null && typeOf(context) !== "Object") {
      throw wrongType("a context such as { userId }", context);
    }
    const written = this.written.get(checkName(name));
    if (!written && !this.flags && !this.failure!.isOutage) throw this.failure;
    const flag = written ? written.flag : this.flags ? this.flags.get(name) : this.failure;
    return flag ?? clientError("UNKNOWN_FLAG", `there is no feature flag ${JSON.stringify(name)}`);
  }

  private async change(kv: Kvorum, name: string, fields: Partial<Flag>): Promise<bigint> {
    for (const key = this.key(name); ;) {
      const record = await kv.get(key);
      const flag = { ...(record ? decode(name, record.value) : flagOf(name, {})), ...fields };
      const { succeeded, revision } = await putFlag(kv, key, flag, record?.revision ?? 0n);
      if (succeeded) return this.remember(name, flag, revision);
    }
  }

  private remember(name: string, flag: Flag | undefined, revision: bigint): bigint {
    const known = this.written.get(name)?.revision ?? this.revision;
    if (revision > known) this.written.set(name, { flag, revision });
    return revision;
  }

  private async start(): Promise<FeatureFlags> {
    await this.load().catch((error) => {
      if (!error.isOutage) throw error;
      this.onFailure(error);
    });
    void untraced(() => this.keepUpToDate());
    return this;
  }

  /** Reads all pages at one revision. */
  private async load(): Promise<void> {
    const [flags, range] = [new Map<string, Flag | Error>(), prefixRange(`${this.name}:`)];
    let page;
    do {
      const pageToken: string = page?.nextPageToken ?? "";
      page = await this.kv.list({ range, snapshot: true, pageSize: 1000, pageToken });
      for (const { key, value } of page.records) this.apply(flags, `${key}`, value);
    } while (page.nextPageToken);
    [this.flags, this.failure] = [flags, undefined];
    this.reach(page.revision);
  }

  private async keepUpToDate(): Promise<void> {
    for (let isLoaded = !this.failure; !this.kv.closing.aborted; isLoaded = false) {
      try {
        if (!isLoaded) await this.load();
        const options = { prefix: `${this.name}:`, since: this.revision, type: "bytes" } as const;
        for await (const next of this.kv.watch<Buffer>(options).revisions({ progress: true })) {
          for (const { key, value } of next.changes) this.apply(this.flags!, key, value);
          this.reach(next.revision);
        }
      } catch (error) {
        if (this.kv.closing.aborted) return;
        if ((error as KvorumError).reason !== "COMPACTED") this.onFailure(error as KvorumError);
        await sleep(RELOAD_PAUSE_MS, undefined, { signal: this.kv.closing }).catch(() => {});
      }
    }
  }

  private apply(flags: Map<string, Flag | Error>, key: string, value?: Buffer): void {
    const name = key.slice(this.name.length + 1);
    try {
      if (value) flags.set(name, decode(name, value));
      else flags.delete(name);
    } catch (cause) {
      flags.set(name, new Error(`${key} is not a feature flag`, { cause }));
      process.emitWarning(`${key} is not a feature flag: ${cause}`);
    }
  }

  private reach(revision: bigint): void {
    [this.revision, this.heardAt] = [revision, performance.now()];
    for (const [name, write] of this.written)
      if (write.revision <= revision) this.written.delete(name);
  }

  private onFailure(error: KvorumError): void {
    const used = this.flags ? "the last copy" : "their defaults";
    if (!this.failure) process.emitWarning(`checks of feature flags use ${used}: ${error.message}`);
    this.failure = error;
  }
}
