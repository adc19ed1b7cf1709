// A cache with tags. After an invalidation, no program gets a value that was computed before it.
import { checkText, listOf, positive, warn } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { below, fromJson, sha256, toJson } from "../encoding.js";
import {
  type Record as StoredRecord,
  TransactionResult,
} from "../generated/kvorumpb/v1/command.js";
import { checkArguments } from "../signatures.js";
import { sleep } from "../timers.js";
import { type Flight, Flights, moment, type Result } from "./flights.js";

type Metadata = { tags?: Record<string, number> | null; at?: number | null; stale?: boolean };

/** The result of a read. */
type Seen = {
  /** The JSON of the entry, if it is valid. */
  data?: Buffer;
  /** The moment before the read was sent. */
  began: number;
  /** The revision of the entry, valid or not. It is 0n if the entry is absent. */
  revision: bigint;
  storeRevision: bigint;
  lease?: StoredRecord;
  /** All records that were read, by their keys. */
  records: Map<string, StoredRecord | undefined>;
};

const NULL = toJson(null);
const MAX_TAG_BYTES = 4052;
const MAX_FUTILE_WAITS = 2;
/** Every program keeps an invalidation this long. A longer entry needs the records of its tags. */
const MIN_TAG_MS = 86_400_000;
const REMEMBERED_TAGS = 10_000;
const REMEMBERED_ENTRIES = 10_000;
const POLL_MS = 100;
const TAGS_PER_TRANSACTION = 512;

/** All Cache objects of a client share their flights, because each request may create one. */
const FLIGHTS = new WeakMap<Kvorum, Flights>();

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
  /** For each ID, the other keys on which its entry depended. A wrong guess costs a round trip. */
  private readonly dependencies = new Map<string, string[]>();
  private readonly flights: Flights;

  /** `maxTtlMs` is the longest `ttlMs`, one day by default. */
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    options: { ttlMs: number; maxTtlMs?: number },
  ) {
    checkArguments("new Cache", arguments);
    const { ttlMs, maxTtlMs = MIN_TAG_MS } = options;
    kv.checkPattern(name, { allowEviction: true });
    if (ttlMs > maxTtlMs) throw new RangeError("ttlMs is longer than maxTtlMs");
    this.ttlMs = positive(ttlMs);
    positive(Math.max(maxTtlMs, MIN_TAG_MS));
    this.maxTtlMs = Number(maxTtlMs);
    this.leaseMs = positive(Math.min(30_000, maxTtlMs));
    this.flights = FLIGHTS.get(kv) ?? new Flights();
    FLIGHTS.set(kv, this.flights);
  }

  private get tagMs(): bigint {
    return positive(this.kv.evicts ? this.maxTtlMs : Math.max(this.maxTtlMs, MIN_TAG_MS));
  }

  /** Whether a new entry is only valid while all its tags have records. */
  private needsRecords(ttlMs: bigint): boolean {
    return this.kv.evicts || ttlMs > MIN_TAG_MS;
  }

  async get(id: string): Promise<T | undefined> {
    checkArguments("Cache.get", arguments);
    const { data } = await this.read(id);
    return data && fromJson<T>(data);
  }

  /**
   * If several callers miss the entry, one of them computes it, and the others wait. Those in the
   * same process get a copy of its value. If `compute` throws, one of them computes again, and the
   * others share that outcome. An entry that lacks one of the tags counts as missing.
   */
  async getOrCompute(id: string, tags: string[], compute: () => T | Promise<T>): Promise<T> {
    checkArguments("Cache.getOrCompute", arguments);
    const names = [...new Set(listOf(tags, "tag").map(storedTag))];
    const seen = await this.read(id, names);
    if (seen.data) return fromJson<T>(seen.data);
    const name = JSON.stringify([this.name, id, names.toSorted()]);
    this.flights.endWithoutLease(name, seen.storeRevision, seen.lease?.revision);
    return this.flights.share(name, seen.began, (flight) =>
      this.obtain(id, names, compute, seen, flight),
    );
  }

  /**
   * Stores a value, and keeps a running computation from storing its own. If one of the tags is
   * invalidated during the call, the entry is deleted, and the result is false. An earlier
   * invalidation is not detected, so use `getOrCompute` for a value derived from other data.
   */
  async set(
    id: string,
    value: T,
    tags: string[] = [],
    options: { ttlMs?: number } = {},
  ): Promise<boolean> {
    [, , tags = [], options] = checkArguments("Cache.set", arguments);
    const [data, ttlMs] = [toJson(value), this.ttlOf(options?.ttlMs)];
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const names = [...new Set(listOf(tags, "tag").map(storedTag))];
    const keys = names.map((tag) => this.key("t", tag));
    const read = keys.length ? await this.capture(keys, ttlMs) : TransactionResult.create();
    const { checks, operations } = this.putEntry(entry, data, names, read, ttlMs);
    this.remember(id, keys.map(String));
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
    checkArguments("Cache.delete", arguments);
    const operations = [this.key("e", id), this.key("l", id)].map((key) => ({ delete: { key } }));
    return (await this.kv.txn({ operations })).results[0].delete!.deleted;
  }

  /** Invalidates the entries that have one of the tags. */
  invalidate(...tags: string[]): Promise<void>;
  /** Invalidates the entries that have the tag. */
  invalidate(tag: string): Promise<void>;
  async invalidate(...tags: string[]): Promise<void> {
    if (tags.length) tags = checkArguments("Cache.invalidate", tags);
    const names = new Set(tags.filter((tag) => typeof tag === "string").map(storedTag));
    const puts = [...names].map((tag) => this.putTag(this.key("t", tag)));
    while (puts.length) {
      await this.kv.txn(
        { operations: puts.splice(0, TAGS_PER_TRANSACTION) },
        { useHeadroom: true },
      );
    }
  }

  /** Waits for the computation of another process, or computes the value. `seen` is a miss. */
  private async obtain(
    id: string,
    tags: string[],
    compute: () => T | Promise<T>,
    seen: Seen,
    flight: Flight,
  ): Promise<Result<T>> {
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const keys = tags.map((tag) => this.key("t", tag));
    const run = () => flight.compute(compute, Number(this.leaseMs));
    for (const awaited = new Set<bigint>(); !seen.data; seen = await this.read(id, tags)) {
      if (seen.lease) {
        // If no value can be stored, the processes must not compute one after another.
        if (awaited.add(seen.lease.revision).size > MAX_FUTILE_WAITS) return run();
        await sleep(POLL_MS);
        continue;
      }
      const { records } = seen;
      const absent = this.needsRecords(this.ttlMs)
        ? keys.filter((key) => !records.get(`${key}`))
        : [];
      const creating = this.creating(keys, absent);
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
      flight.lease = begun.revision;
      const [held, release] = [
        { key: lease, revision: begun.revision },
        { delete: { key: lease } },
      ];
      let isStored = false;
      try {
        const result = await run();
        const { checks, operations } = this.putEntry(entry, result.data, tags, begun, this.ttlMs);
        flight.lease = undefined; // Callers that see its end still share the outcome.
        const validAt = moment();
        this.remember(id, keys.map(String));
        const storing = this.kv.txn({
          checks: [held, ...checks],
          operations: [...operations, release],
        });
        isStored = (await storing).succeeded;
        return isStored ? { ...result, validAt } : result;
      } finally {
        flight.lease = undefined;
        // If this fails too, the lease expires.
        if (!isStored) await this.kv.txn({ checks: [held], operations: [release] }).catch(() => {});
      }
    }
    return { value: fromJson<T>(seen.data), data: seen.data, validAt: seen.began };
  }

  /**
   * Reads an entry, and the records that decide whether it is valid. With `tags`, it reads all that
   * a computation needs. Only the entry names all these records, so a wrong guess reads again.
   */
  private async read(id: string, tags?: string[]): Promise<Seen> {
    const [entryKey, leaseKey] = [`${this.key("e", id)}`, `${this.key("l", id)}`];
    const own = tags ? [leaseKey, ...tags.map((tag) => `${this.key("t", tag)}`)] : [];
    for (let needed = this.dependencies.get(id) ?? []; ; ) {
      const began = moment();
      const keys = [...new Set([entryKey, ...own, ...needed])];
      const result = await this.kv.txn(reading(keys.map((key) => Buffer.from(key))));
      const records = new Map(recordsOf(result).map((record, i) => [keys[i], record]));
      const [entry, lease] = [records.get(entryKey), records.get(leaseKey)];
      const miss = {
        began,
        records,
        lease,
        revision: entry?.revision ?? 0n,
        storeRevision: result.revision,
      };
      if (!entry) return miss;
      const written = entry.metadata.length ? fromJson<Metadata>(entry.metadata) : {};
      const [captured, at] = [written.tags ?? {}, written.at ?? Infinity];
      if (tags?.some((tag) => !Object.hasOwn(captured, tag))) return miss;
      needed = Object.keys(captured).map((tag) => `${this.key("t", tag)}`);
      if (written.stale) needed.push(`${this.key("f", id)}`);
      this.remember(id, needed);
      if (!needed.every((key) => records.has(key))) continue;
      const ttlMs = entry.expireTimeMs ? entry.expireTimeMs - entry.updateTimeMs : Infinity;
      const isCurrent = (generation: number, i: number) => {
        const tag = records.get(needed[i]);
        // Versions up to 0.5.0 have stored long entries with the generation 0.
        if (!tag) return !this.kv.evicts && ttlMs <= (generation ? MIN_TAG_MS : this.tagMs);
        return (
          tag.revision === BigInt(generation) &&
          generation < entry.revision &&
          tag.updateTimeMs <= at
        );
      };
      const isFresh = !written.stale || records.get(needed.at(-1)!);
      return isFresh && Object.values(captured).every(isCurrent)
        ? { ...miss, data: entry.value }
        : miss;
    }
  }

  private remember(id: string, keys: string[]): void {
    this.dependencies.delete(id);
    if (keys.length) this.dependencies.set(id, keys);
    if (this.dependencies.size > REMEMBERED_ENTRIES)
      this.dependencies.delete(this.dependencies.keys().next().value!);
  }

  /** Reads the tags, and creates the records that a new entry needs. */
  private async capture(keys: Buffer[], ttlMs: bigint): Promise<TransactionResult> {
    await this.kv.ready();
    if (!this.needsRecords(ttlMs)) return this.kv.txn(reading(keys));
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
  private putEntry(
    entry: Buffer,
    value: Buffer,
    tags: string[],
    read: TransactionResult,
    ttlMs: bigint,
  ) {
    const checks = recordsOf(read).map((record, i) => ({
      key: this.key("t", tags[i]),
      revision: record?.revision ?? 0n,
    }));
    const captured = Object.fromEntries(tags.map((tag, i) => [tag, Number(checks[i].revision)]));
    const metadata = toJson({ tags: captured, at: Number(read.logTimeMs) });
    const touches = checks.map(({ key }) => ({ touch: { key, ttlMs: this.tagMs } }));
    const put = { key: entry, value, metadata, ttlMs };
    return { checks, operations: [...(this.needsRecords(ttlMs) ? touches : []), { put }] };
  }

  /** Returns the TTL of one entry. A longer one than `maxTtlMs` could outlive an invalidation. */
  private ttlOf(ms = NaN): bigint {
    if (!Number.isSafeInteger(ms) || ms <= 0) return this.ttlMs;
    if (ms <= this.maxTtlMs) return BigInt(ms);
    warn(`Cache.set shortens "options.ttlMs" to the maxTtlMs of the cache "${this.name}"`);
    return BigInt(Math.floor(this.maxTtlMs));
  }

  private putTag(key: Buffer) {
    return { put: { key, value: NULL, ttlMs: this.tagMs } };
  }

  private key(kind: "e" | "f" | "l" | "t", text: string): Buffer {
    return below(`cache:${this.name}:${kind}:`, text);
  }
}
