// Checks and changes feature flags. flags.ts has their rules, and local-copy.ts the local copy.
import { boolean, type CallOptions, type Rest } from "../../base/arguments.js";
import { checkClient, type Kvorum } from "../../calls/client.js";
import { checkName, utf8 } from "../../base/encoding.js";
import { typeOf } from "../../base/json.js";
import { performance } from "../../base/timers.js";
import { FlagCopy } from "./local-copy.js";
import { type Context, decide, decode, type Flag, flagOf, hasRule, offForAll } from "./flags.js";
import { putFlag, UnfitContext, userOf } from "./flags.js";

/** Three times the interval in which the store confirms that nothing has changed. */
const STALE_MS = 15_000;
/** The metadata of a flag that `turnOff` has created. Any other write of the flag removes it. */
const PLACEHOLDER = Buffer.from("placeholder");

const opened = new WeakMap<Kvorum, Map<string, FeatureFlags>>();

export class FeatureFlags {
  private readonly warnings = new Set<string>();

  private constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly copy: FlagCopy,
  ) {}

  /**
   * Loads the flags, and updates them as long as the client lives. This does not keep the program
   * running. All calls with the same name share one copy. If the store does not answer within the
   * timeout of the client, checks return their defaults until it does.
   */
  static async open(kv: Kvorum, name = "flag"): Promise<FeatureFlags> {
    checkClient(kv).checkPattern(name);
    const sets = opened.get(kv) ?? new Map<string, FeatureFlags>();
    const flags = sets.get(name) ?? new FeatureFlags(kv, name, new FlagCopy(kv, name));
    opened.set(kv, sets.set(name, flags));
    await flags.copy.start();
    return flags;
  }

  /** Whether the store has not sent a message for 15 seconds. */
  get isStale(): boolean {
    return performance.now() - this.copy.heardAt > STALE_MS;
  }

  /**
   * Whether the flag is on for the context. If the flag is unknown, invalid or not loaded, or if
   * its rules cannot be applied to the context, this returns `fallback`, or throws without one.
   */
  isEnabled(name: string, context?: Context, fallback?: boolean): boolean {
    if (fallback !== undefined) boolean(fallback);
    const decision = this.check(name, context);
    if (!(decision instanceof Error)) return decision.enabled;
    if (fallback === undefined) throw decision;
    return fallback;
  }

  /** Returns the value of the variant, or `fallback` if there is none of the same JSON type. */
  value(name: string, context: Context | undefined, fallback: string): string;
  value(name: string, context: Context | undefined, fallback: number): number;
  value(name: string, context: Context | undefined, fallback: boolean): boolean;
  value<T>(name: string, context: Context | undefined, fallback: T): T;
  value(name: string, context: Context | undefined, fallback: unknown): unknown {
    const decision = this.check(name, context);
    if (decision instanceof Error) return fallback;
    const { enabled, variant, value, hasVariants } = decision;
    if (!variant && hasVariants) return fallback;
    const chosen = variant ? structuredClone(value) : enabled;
    return fallback == null || typeOf(chosen) === typeOf(fallback) ? chosen : fallback;
  }

  /** Creates or replaces a flag, and returns its revision. Without rules, it is off for all. */
  async set(name: string, rules: Partial<Flag>, ...rest: Rest<CallOptions>): Promise<bigint> {
    const flag = flagOf(name, rules);
    const { revision } = await putFlag(this.kv.within(...rest), this.key(name), flag);
    return this.copy.remember(name, flag, revision);
  }

  /**
   * Turns a flag on for the users whom its rules select, and returns its revision. This never
   * widens a rollout. A missing flag is created for all users, also if `turnOff` has created it and
   * nothing else has written it. Throws if the rules of any other flag select nobody.
   */
  async turnOn(name: string, ...rest: Rest<CallOptions>): Promise<bigint> {
    return this.change(this.kv.within(...rest), name, true);
  }

  /** Turns a flag off for all users, and keeps its rules for `turnOn`. Returns its revision. */
  async turnOff(name: string, ...rest: Rest<CallOptions>): Promise<bigint> {
    return this.change(this.kv.within(...rest), name, false);
  }

  /** Returns whether the flag existed. */
  async delete(name: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    const operations = [{ delete: { key: this.key(name) } }];
    const { results, revision } = await this.kv.within(...rest).txn({ operations });
    this.copy.remember(name, undefined, revision);
    return results[0].delete!.deleted;
  }

  private key(name: string): Buffer {
    return utf8(`${this.name}:${checkName(name)}`);
  }

  /** Returns the decision, or why a check needs its default. Throws for an invalid context. */
  private check(name: string, context: Context | undefined) {
    const [user, flag] = [userOf(context), this.copy.find(checkName(name))];
    if (flag instanceof Error) return flag;
    try {
      return { ...decide(flag, user, context), hasVariants: Object.keys(flag.variants).length > 0 };
    } catch (error) {
      if (!(error instanceof UnfitContext)) throw error;
      if (!this.warnings.has(name)) {
        this.warnings.add(name);
        process.emitWarning(`checks of the flag "${name}" use their defaults: ${error.message}`);
      }
      return error;
    }
  }

  private async change(kv: Kvorum, name: string, enabled: boolean): Promise<bigint> {
    for (const key = this.key(name); ;) {
      const record = await kv.get(key);
      const old = record ? decode(name, record.value) : flagOf(name, {});
      const [flag, isNew] = [{ ...old, enabled }, !record || PLACEHOLDER.equals(record.metadata)];
      if (enabled && !hasRule(old)) {
        if (!isNew) throw offForAll(name);
        flag.percentage = 100;
      }
      const mark = isNew && !enabled ? PLACEHOLDER : undefined;
      const { succeeded, revision } = await putFlag(kv, key, flag, record?.revision ?? 0n, mark);
      if (succeeded) return this.copy.remember(name, flag, revision);
    }
  }
}
