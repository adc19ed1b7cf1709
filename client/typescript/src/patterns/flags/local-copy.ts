// The local copy of the feature flags, which a watch keeps up to date.
//
// The copy has the state of one revision, and the later writes of this process. In an outage,
// checks use the last copy. Nobody awaits its updates, so they do not keep the program running.
import { outsideTransaction } from "../../base/transaction-guard.js";
import type { Kvorum } from "../../calls/client.js";
import { prefixRange } from "../../base/encoding.js";
import { clientError, type KvorumError } from "../../base/errors.js";
import { performance, sleep } from "../../base/timers.js";
import { untraced } from "../../base/tracing.js";
import { decode, type Flag } from "./flags.js";

const RELOAD_PAUSE_MS = 500;

export class FlagCopy {
  heardAt = -Infinity;
  /** An invalid record is represented by its error, and affects no other flag. */
  private flags?: Map<string, Flag | Error>;
  private revision = 0n;
  /** The writes of this process that the watch has not reported yet. */
  private readonly written = new Map<string, { flag?: Flag; revision: bigint }>();
  /** Why the last attempt to load the flags has failed. */
  private failure?: KvorumError;
  private started?: Promise<void>;
  private readonly kv: Kvorum;

  constructor(
    kv: Kvorum,
    private readonly name: string,
  ) {
    // With the program's own client, the watch would keep a dropped client from being closed.
    this.kv = kv.inNamespace(kv.namespace);
    this.kv.checkPattern(name);
  }

  /** Loads the flags and follows their changes, unless that has begun. An outage is no error. */
  start(): Promise<void> {
    return (this.started ??= outsideTransaction(() => this.begin()));
  }

  /** Returns the flag, or why there is none. Throws only for a mistake of the program. */
  find(name: string): Flag | Error {
    const written = this.written.get(name);
    if (!written && !this.flags && this.failure?.reason === "CROSS_PARTITION") throw this.failure;
    const flag = written ? written.flag : this.flags ? this.flags.get(name) : this.failure;
    return flag ?? clientError("UNKNOWN_FLAG", `there is no feature flag ${JSON.stringify(name)}`);
  }

  /** Lets the next check see a write, and returns its revision. */
  remember(name: string, flag: Flag | undefined, revision: bigint): bigint {
    const known = this.written.get(name)?.revision ?? this.revision;
    if (revision > known) this.written.set(name, { flag, revision });
    return revision;
  }

  private async begin(): Promise<void> {
    let isLoaded = true;
    await this.load(this.kv).catch((error) => {
      if (!error.isOutage) {
        this.started = undefined;
        throw error;
      }
      isLoaded = false;
      this.onFailure(error);
    });
    void untraced(() => this.keepUpToDate(isLoaded, this.kv.closing));
  }

  /** Reads all pages at one revision. */
  private async load(kv: Kvorum): Promise<void> {
    const [flags, range] = [new Map<string, Flag | Error>(), prefixRange(`${this.name}:`)];
    const earlier = [...this.written];
    let page;
    do {
      const pageToken: string = page?.nextPageToken ?? "";
      page = await kv.list({ range, snapshot: true, pageSize: 1000, pageToken });
      for (const { key, value } of page.records) this.apply(flags, `${key}`, value);
    } while (page.nextPageToken);
    [this.flags, this.failure] = [flags, undefined];
    // After a restore, a lost write can have a higher revision than the store.
    for (const [name, write] of earlier)
      if (this.written.get(name) === write) this.written.delete(name);
    this.reach(page.revision);
  }

  private async keepUpToDate(isLoaded: boolean, signal: AbortSignal): Promise<void> {
    for (; !signal.aborted; isLoaded = false) {
      try {
        if (!isLoaded) {
          await sleep(RELOAD_PAUSE_MS, undefined, { signal, ref: false });
          await this.load(this.kv.within({ signal }));
        }
        const options = { prefix: `${this.name}:`, since: this.revision, signal };
        const watch = this.kv.watchInBackground<Buffer>({ ...options, type: "bytes" });
        for await (const next of watch.revisions({ progress: true })) {
          for (const { key, value } of next.changes) this.apply(this.flags!, key, value);
          this.reach(next.revision);
        }
      } catch (error) {
        if (signal.aborted) return;
        if ((error as KvorumError).reason !== "COMPACTED") this.onFailure(error as KvorumError);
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
