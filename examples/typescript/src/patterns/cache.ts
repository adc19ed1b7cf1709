// A cache with tags. After an invalidation, no program gets a value that was computed before it.
import { setTimeout as sleep } from "node:timers/promises";
import { checkOptions, checkText, listOf, positive } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { below, fromJson, sha256, toJson } from "../encoding.js";
import { TransactionResult } from "../generated/kvorumpb/v1/command.js";

type Metadata = { tags?: Record<string, number> | null; at?: number | null; stale?: boolean };

const NULL = toJson(null);
const MAX_TAG_BYTES = 4052;
const MAX_FUTILE_WAITS = 2;
/** Every program keeps an invalidation this long. A longer entry needs the records of its tags. */
const MIN_TAG_MS = 86_400_000;
const REMEMBERED_TAGS = 10_000;

/** Returns the tag, or its hash if it would not fit into the metadata as JSON in ASCII. */
export function storedTag(tag: string): string {
  const size = JSON.stringify(checkText(tag, "a tag")).replace(/[^ -~]/g, "\\u0000").length;
  return size <= MAX_TAG_BYTES ? tag : sha256(tag).toString("hex");
}

const reading = (keys: Buffer[]) => ({ operations: keys.map((key) => ({ get: { key } })) });

/** Returns the result of each get of a transaction. */
function recordsOf({ results }: TransactionResult) {
  return results.filter(({ get }) => get).map(({ get }) => get!.record);
}

export class Cache<T> {
  private readonly ttlMs: bigint;
  private readonly maxTtlMs: number;
  private readonly leaseMs: bigint;
  /** Tags that probably have a record. A wrong guess costs a round trip. */
  private readonly recorded = new Set<string>();

  /** `maxTtlMs` is the longest `ttlMs`, one day by default. */
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    options: { ttlMs: number; maxTtlMs?: number },
  ) {
    const { ttlMs, maxTtlMs = MIN_TAG_MS } = checkOptions(options, ["ttlMs", "maxTtlMs"]);
    kv.checkPattern(name, { allowEviction: true });
    if (ttlMs > maxTtlMs) throw new RangeError("ttlMs is longer than maxTtlMs");
    this.ttlMs = positive(ttlMs);
    positive(Math.max(maxTtlMs, MIN_TAG_MS));
    this.maxTtlMs = maxTtlMs;
    this.leaseMs = positive(Math.min(30_000, maxTtlMs));
  }

  private get tagMs(): bigint {
    return positive(this.kv.evicts ? this.maxTtlMs : Math.max(this.maxTtlMs, MIN_TAG_MS));
  }

  /** Whether a new entry is only valid while all its tags have records. */
  private get needsRecords(): boolean {
    return this.kv.evicts || this.ttlMs > MIN_TAG_MS;
  }

  async get(id: string): Promise<T | undefined> {
    return (await this.read(id)).value;
  }

  /**
   * If several callers miss the entry, one of them computes it, and the others wait. An entry that
   * lacks one of the tags counts as missing.
   */
  async getOrCompute(id: string, tags: string[], compute: () => T | Promise<T>): Promise<T> {
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const names = [...new Set(listOf(tags, "tag").map(storedTag))];
    const keys = names.map((tag) => this.key("t", tag));
    const awaited = new Set<bigint>();
    for (; ; await sleep(100)) {
      const seen = await this.read(id, names);
      if (seen.value !== undefined) return seen.value;
      const [taken, ...records] = recordsOf(await this.kv.txn(reading([lease, ...keys])));
      if (taken) {
        // If no value can be stored, the callers must not compute one after another.
        if (awaited.add(taken.revision).size > MAX_FUTILE_WAITS) return compute();
        continue;
      }
      const creating = this.creating(
        keys,
        keys.filter((_, i) => this.needsRecords && !records[i]),
      );
      const begun = await this.kv.txn({
        checks: [
          { key: entry, revision: seen.revision },
          { key: lease, exists: false },
          ...creating.checks,
        ],
        operations: [
          { put: { key: lease, value: NULL, ttlMs: this.leaseMs } },
          ...creating.operations,
        ],
      });
      if (!begun.succeeded) continue;
      const held = { key: lease, revision: begun.revision };
      try {
        const value = await compute();
        const { checks, operations } = this.putEntry(entry, value, names, begun);
        await this.kv.txn({ checks: [held, ...checks], operations });
        return value;
      } finally {
        const release = this.kv.txn({ checks: [held], operations: [{ delete: { key: lease } }] });
        await release.catch(() => {}); // The lease then expires.
      }
    }
  }

  /**
   * Stores a value, and keeps a running computation from storing its own. If one of the tags is
   * invalidated during the call, the entry is deleted, and the result is false. An earlier
   * invalidation is not detected, so use `getOrCompute` for a value derived from other data.
   */
  async set(id: string, value: T, tags: string[] = []): Promise<boolean> {
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const names = [...new Set(listOf(tags, "tag").map(storedTag))];
    const keys = names.map((tag) => this.key("t", tag));
    const read = keys.length ? await this.capture(keys) : TransactionResult.create();
    const { checks, operations } = this.putEntry(entry, value, names, read);
    const { succeeded } = await this.kv.txn({
      // A tag that was invalidated and has expired since the read has the revision 0 again.
      checks: this.kv.evicts ? checks : keys.map((key) => ({ key, unchangedSince: read.revision })),
      operations: [...operations, { delete: { key: lease } }],
      otherwise: [entry, lease].map((key) => ({ delete: { key } })),
    });
    return succeeded;
  }

  /** Returns whether the entry existed. The result of a running computation will not be stored. */
  async delete(id: string): Promise<boolean> {
    const operations = [this.key("e", id), this.key("l", id)].map((key) => ({ delete: { key } }));
    return (await this.kv.txn({ operations })).results[0].delete!.deleted;
  }

  async invalidate(tag: string): Promise<void> {
    const operations = [this.putTag(this.key("t", storedTag(tag)))];
    await this.kv.txn({ operations }, { useHeadroom: true });
  }

  private async read(id: string, needed: string[] = []): Promise<{ revision: bigint; value?: T }> {
    const entry = await this.kv.get(this.key("e", id));
    if (!entry) return { revision: 0n };
    const { key, revision, metadata } = entry;
    const written = metadata.length ? fromJson<Metadata>(metadata) : {};
    const [tags, at, stale] = [written.tags ?? {}, written.at ?? Infinity, written.stale];
    if (!needed.every((tag) => Object.hasOwn(tags, tag))) return { revision };
    const ttlMs = entry.expireTimeMs ? entry.expireTimeMs - entry.updateTimeMs : Infinity;
    const { succeeded, results } = await this.kv.txn({
      checks: [{ key, revision }, ...(stale ? [{ key: this.key("f", id), exists: true }] : [])],
      operations: Object.keys(tags).map((tag) => ({ get: { key: this.key("t", tag) } })),
    });
    const isCurrent = (captured: number, i: number) => {
      const tag = results[i].get!.record;
      // Versions up to 0.5.0 have stored long entries with the generation 0.
      if (!tag) return !this.kv.evicts && ttlMs <= (captured ? MIN_TAG_MS : this.tagMs);
      return tag.revision === BigInt(captured) && captured < revision && tag.updateTimeMs <= at;
    };
    const isHit = succeeded && Object.values(tags).every(isCurrent);
    return { revision, value: isHit ? fromJson<T>(entry.value) : undefined };
  }

  /** Reads the tags, and creates the records that a new entry needs. */
  private async capture(keys: Buffer[]): Promise<TransactionResult> {
    await this.kv.ready();
    if (!this.needsRecords) return this.kv.txn(reading(keys));
    if (this.recorded.size > REMEMBERED_TAGS) this.recorded.clear();
    let absent = keys.filter((key) => !this.recorded.has(`${key}`));
    for (const key of absent) this.recorded.add(`${key}`);
    for (;;) {
      const otherwise = absent.length ? reading(keys).operations : [];
      const read = await this.kv.txn({ ...this.creating(keys, absent), otherwise });
      const records = recordsOf(read);
      absent = keys.filter((_, i) => !records[i]);
      if (!absent.length) return read;
    }
  }

  /** Returns the transaction that creates the `absent` tags, and reads all tags. */
  private creating(keys: Buffer[], absent: Buffer[]) {
    return {
      checks: absent.map((key) => ({ key, exists: false })),
      operations: [...absent.map((key) => this.putTag(key)), ...reading(keys).operations],
    };
  }

  /** Returns the transaction that stores an entry. `read` has read its tags. */
  private putEntry(entry: Buffer, value: T, tags: string[], read: TransactionResult) {
    const checks = recordsOf(read).map((record, i) => ({
      key: this.key("t", tags[i]),
      revision: record?.revision ?? 0n,
    }));
    const captured = Object.fromEntries(tags.map((tag, i) => [tag, Number(checks[i].revision)]));
    const metadata = toJson({ tags: captured, at: Number(read.logTimeMs) });
    const touches = checks.map(({ key }) => ({ touch: { key, ttlMs: this.tagMs } }));
    const put = { key: entry, value: toJson(value), metadata, ttlMs: this.ttlMs };
    return { checks, operations: [...(this.needsRecords ? touches : []), { put }] };
  }

  private putTag(key: Buffer) {
    return { put: { key, value: NULL, ttlMs: this.tagMs } };
  }

  private key(kind: "e" | "f" | "l" | "t", text: string): Buffer {
    return below(`cache:${this.name}:${kind}:`, text);
  }
}
