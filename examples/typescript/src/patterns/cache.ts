// A cache with tags. After an invalidation, no program gets a value that was computed before it.
import { setTimeout as sleep } from "node:timers/promises";
import type { Kvorum } from "../client.js";
import { below, fromJson, positive, sha256, toJson } from "../encoding.js";

type Metadata = { tags?: Record<string, number>; at?: number; stale?: boolean };

const NULL = toJson(null);
const MAX_TAG_BYTES = 4052;
const MAX_FUTILE_WAITS = 2;

/** Returns the tag, or its hash if it would not fit into the metadata as JSON in ASCII. */
export function storedTag(tag: string): string {
  const size = JSON.stringify(tag).replace(/[^ -~]/g, "\\u0000").length;
  return size <= MAX_TAG_BYTES ? tag : sha256(tag).toString("hex");
}

export class Cache<T> {
  private readonly ttlMs: bigint;
  private readonly maxTtlMs: bigint;
  private readonly leaseMs: bigint;

  /** All programs must use the same `maxTtlMs`. The default is that of Python. */
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    { ttlMs, maxTtlMs = 86_400_000 }: { ttlMs: number; maxTtlMs?: number },
  ) {
    kv.checkPattern(name, { allowEviction: true });
    if (ttlMs > maxTtlMs) throw new RangeError("ttlMs is longer than maxTtlMs");
    [this.ttlMs, this.maxTtlMs] = [positive(ttlMs), positive(maxTtlMs)];
    this.leaseMs = positive(Math.min(30_000, maxTtlMs));
  }

  async get(id: string): Promise<T | undefined> {
    return (await this.read(id)).value;
  }

  /** If several callers miss the entry, one of them computes it, and the others wait. */
  async getOrCompute(id: string, tags: string[], compute: () => T | Promise<T>): Promise<T> {
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const names = [...new Set(tags.map(storedTag))];
    const keys = names.map((tag) => this.key("t", tag));
    // With eviction, an entry is only valid while all its tags have records.
    const required = this.kv.evicts ? keys : [];
    const awaited = new Set<bigint>();
    for (; ; await sleep(100)) {
      const seen = await this.read(id);
      if (seen.value !== undefined) return seen.value;
      const taken = await this.kv.get(lease);
      if (taken) {
        // If no value can be stored, the callers must not compute one after another.
        if (awaited.add(taken.revision).size > MAX_FUTILE_WAITS) return compute();
        continue;
      }
      for (const key of required) {
        await this.kv.txn({ checks: [{ key, exists: false }], operations: [this.putTag(key)] });
      }
      const begun = await this.kv.txn({
        checks: [
          { key: entry, revision: seen.revision },
          { key: lease, exists: false },
        ],
        operations: [
          ...keys.map((key) => ({ get: { key } })),
          { put: { key: lease, value: NULL, ttlMs: this.leaseMs } },
        ],
      });
      if (!begun.succeeded) continue;
      const revisions = keys.map((_, i) => begun.results[i].get!.record?.revision ?? 0n);
      const held = { key: lease, revision: begun.revision };
      try {
        const value = await compute();
        const captured = Object.fromEntries(names.map((tag, i) => [tag, Number(revisions[i])]));
        const metadata = toJson({ tags: captured, at: Number(begun.logTimeMs) });
        await this.kv.txn({
          checks: [held, ...keys.map((key, i) => ({ key, revision: revisions[i] }))],
          operations: [
            ...required.map((key) => ({ touch: { key, ttlMs: this.maxTtlMs } })),
            { put: { key: entry, value: toJson(value), metadata, ttlMs: this.ttlMs } },
          ],
        });
        return value;
      } finally {
        const release = this.kv.txn({ checks: [held], operations: [{ delete: { key: lease } }] });
        await release.catch(() => {}); // The lease then expires.
      }
    }
  }

  async invalidate(tag: string): Promise<void> {
    await this.kv.txn({ operations: [this.putTag(this.key("t", storedTag(tag)))] });
  }

  private async read(id: string): Promise<{ revision: bigint; value?: T }> {
    const entry = await this.kv.get(this.key("e", id));
    if (!entry) return { revision: 0n };
    const { key, revision, metadata } = entry;
    const { tags = {}, at = Infinity, stale } = metadata.length ? fromJson<Metadata>(metadata) : {};
    const { succeeded, results } = await this.kv.txn({
      checks: [{ key, revision }, ...(stale ? [{ key: this.key("f", id), exists: true }] : [])],
      operations: Object.keys(tags).map((tag) => ({ get: { key: this.key("t", tag) } })),
    });
    const isCurrent = (captured: number, i: number) => {
      const tag = results[i].get!.record;
      if (!tag) return !this.kv.evicts;
      return tag.revision === BigInt(captured) && captured < revision && tag.updateTimeMs <= at;
    };
    const isHit = succeeded && Object.values(tags).every(isCurrent);
    return { revision, value: isHit ? fromJson<T>(entry.value) : undefined };
  }

  private putTag(key: Buffer) {
    return { put: { key, value: NULL, ttlMs: this.maxTtlMs } };
  }

  private key(kind: "e" | "f" | "l" | "t", text: string): Buffer {
    return below(`cache:${this.name}:${kind}:`, text);
  }
}
