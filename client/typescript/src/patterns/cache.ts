// A cache with tags. After an invalidation, no program gets a value that was computed before it.
import {
  CALL,
  type CallOptions,
  callable,
  checkClient,
  checkText,
  choice,
  listOf,
  type OptionsOf,
  options,
  positive,
  type Rest,
  required,
} from "../arguments.js";
import { outsideTransaction } from "../transaction-guard.js";
import { type Change, include } from "../change.js";
import type { Kvorum } from "../client.js";
import { below, fromJson, prefixRange, sha256, toJson } from "../encoding.js";
import { hasReason, KvorumError } from "../errors.js";
import {
  type DeepPartial,
  type Record as StoredRecord,
  type Transaction,
  TransactionResult,
} from "../generated/kvorumpb/v1/command.js";
import { typeOf } from "../json.js";
import { performance, sleep } from "../timers.js";
import { type Generation, Inputs } from "./cache-inputs.js";
import {
  capturedTags,
  decodeMetadata,
  encodeMetadata,
  FENCE,
  FORMAT,
  MAX_METADATA_BYTES,
} from "./cache-metadata.js";
import { breakerOf, isAway } from "./cache-outage.js";
import { type Flight, Flights, moment, type Result } from "./flights.js";

/** Generations by the keys of their records. */
type Generations = Map<string, Generation>;

/** The result of a read. */
type Seen = {
  /** The JSON of the entry, if it is valid. */
  data?: Buffer;
  /** The tags of a valid entry. */
  tags?: { cache: string; tag: string }[];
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
/** Each tag of an entry needs up to two operations of one transaction. */
const MAX_TAGS = 500;
const ELSEWHERE = "the cached calls within them use another client or partition";
const TOO_MANY = `they have over ${MAX_TAGS} tags or 4 KiB of them, with the inherited ones`;

const OPTIONS = options({
  ttlMs: required(positive),
  /** The longest `ttlMs`, one day by default. */
  maxTtlMs: positive,
  /** With "compute", `getOrCompute` does without a store that is unavailable, full or closed. */
  onUnavailable: choice("throw", "compute"),
});
const SET = options({ ttlMs: positive, ...CALL.fields });

/** Each request would repeat a warning. */
const WARNED = new Set<string>();
/** All Cache objects of a client share their flights, because each request may create one. */
const FLIGHTS = new WeakMap<Kvorum, Flights>();

/** Returns the tag, or its hash if it would not fit into the metadata as JSON in ASCII. */
export function storedTag(tag: string): string {
  const size = JSON.stringify(checkText(tag, "a tag")).replace(/[^ -~]/g, "\\u0000").length;
  return size <= MAX_TAG_BYTES ? tag : sha256(tag).toString("hex");
}

const namesOf = (tags: string[]) => [...new Set(listOf(tags, "tag").map(storedTag))];

const send = (kv: Kvorum, fields: DeepPartial<Transaction>, useHeadroom = false) =>
  outsideTransaction(() => kv.txn(fields, { useHeadroom }));

/** With this name of the error, the next waiting caller computes (flights.ts). */
function leave(): never {
  throw new DOMException("the caller has left", "AbortError");
}

const tagKey = (cache: string, tag: string) => below(`cache:${cache}:t:`, tag);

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
  private readonly computesInOutage: boolean;

  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    given: OptionsOf<typeof OPTIONS>,
  ) {
    const { ttlMs, maxTtlMs = MIN_TAG_MS, onUnavailable } = OPTIONS(given);
    checkClient(kv).checkPattern(name, { allowEviction: true });
    this.computesInOutage = onUnavailable === "compute";
    if (ttlMs > maxTtlMs) throw new RangeError("ttlMs is longer than maxTtlMs");
    this.ttlMs = positive(ttlMs);
    this.maxTtlMs = maxTtlMs;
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

  async get(id: string, ...rest: Rest<CallOptions>): Promise<T | undefined> {
    const seen = await this.read(this.kv.within(...rest), id);
    return seen.data && this.use(seen, Inputs.around());
  }

  /**
   * If several callers miss the entry, one of them computes it, and the others wait. Those in the
   * same process get a copy of its value. If `compute` throws, one of them computes again, and the
   * others share that outcome. An entry that lacks one of the tags counts as missing. The new
   * entry also gets the tags of the cached values that `compute` uses. A timeout ends the wait
   * for the store and for others, but not for the caller's own computation.
   */
  async getOrCompute(
    id: string,
    tags: string[],
    compute: () => T | Promise<T>,
    options?: CallOptions,
  ): Promise<T> {
    const [kv, names] = [this.kv.within(options), namesOf(tags)];
    const breaker = this.computesInOutage ? breakerOf(this.kv, this.name) : undefined;
    const began = performance.now();
    checkText(id, "an ID");
    callable(compute);
    let own: Promise<T> | undefined;
    const run = () => (own = (async () => outsideTransaction(compute))());
    let hasLeft = false;
    try {
      if (!breaker?.refuse()) {
        const seen = await this.read(kv, id, names);
        breaker?.onAnswer();
        if (seen.data) return this.use(seen, Inputs.around());
        const name = JSON.stringify([this.name, id, names.toSorted()]);
        this.flights.endWithoutLease(name, seen.storeRevision, seen.lease?.revision);
        // The flight serves other callers too, so it has no limits.
        const work = (flight: Flight) =>
          this.obtain(id, names, () => (hasLeft ? leave() : run()), seen, flight);
        return await kv.limited(() =>
          outsideTransaction(() => this.flights.share(name, seen.began, work)),
        );
      }
    } catch (error) {
      hasLeft = true;
      const isOutage = error instanceof KvorumError && error.isOutage;
      if (!((own && isOutage && kv.limits) || (breaker && isAway(error)))) throw error;
      if (isOutage) void breaker?.onTimeout(error, began);
    }
    // The tags of this value are unknown, so no entry may be derived from it.
    const around = Inputs.around();
    if (around) around.isOutdated = true;
    return own ?? run();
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
    given?: OptionsOf<typeof SET>,
  ): Promise<boolean> {
    const { ttlMs: ms = Number(this.ttlMs), ...limits } = SET(given);
    // A longer entry could outlive an invalidation.
    if (ms > this.maxTtlMs) throw new RangeError("ttlMs is longer than the maxTtlMs of the cache");
    const [kv, data, ttlMs] = [this.kv.within(limits), toJson(value), BigInt(ms)];
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const names = namesOf(tags);
    const keys = names.map((tag) => this.key("t", tag));
    const read = keys.length ? await this.capture(kv, keys, ttlMs) : TransactionResult.create();
    const generations = this.generations(this.own(names), recordsOf(read));
    Inputs.around()?.add(this.kv, generations);
    const { checks, operations } = this.putEntry(entry, data, generations, read, ttlMs);
    this.remember(id, keys.map(String));
    const { succeeded } = await send(kv, {
      // A tag that was invalidated and has expired since the read has the revision 0 again.
      checks: this.kv.evicts ? checks : keys.map((key) => ({ key, unchangedSince: read.revision })),
      operations: [...operations, { delete: { key: lease } }],
      otherwise: [entry, lease].map((key) => ({ delete: { key } })),
    });
    return succeeded;
  }

  /** Returns whether the entry existed. The result of a running computation will not be stored. */
  async delete(id: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    const operations = [this.key("e", id), this.key("l", id)].map((key) => ({ delete: { key } }));
    return (await send(this.kv.within(...rest), { operations })).results[0].delete!.deleted;
  }

  /** Deletes all entries, 1,000 at a time. Running computations will not be stored. */
  async clear(options?: CallOptions): Promise<void> {
    // Without the records of the tags, invalid entries would become valid.
    const prefixes = ["l", "e", "f"].map((kind) => `cache:${this.name}:${kind}:`);
    const kv = this.kv.within(options);
    // `deletePrefix` would not end while other processes fill the cache again.
    for (const range of prefixes.map(prefixRange)) {
      let pageToken = "";
      do {
        const request = { range, keysOnly: true, pageSize: 1000, pageToken };
        const { records, nextPageToken } = await outsideTransaction(() => kv.list(request));
        const operations = records.map(({ key }) => ({ delete: { key } }));
        if (operations.length) await send(kv, { operations });
        pageToken = nextPageToken;
      } while (pageToken);
    }
    // A computation that has begun in the meantime may have read another, old entry.
    const operations = prefixes.map((prefix) => ({ deleteRange: { range: prefixRange(prefix) } }));
    await send(kv, { operations }).catch((error) => {
      if (!hasReason(error, "RANGE_TOO_LARGE")) throw error;
    });
  }

  /** Invalidates the entries that have one of the tags. */
  invalidate(...tags: string[] | [...string[], CallOptions]): Promise<void>;
  /** Invalidates the entries that have the tag. */
  invalidate(tag: string): Promise<void>;
  async invalidate(...tags: any[]): Promise<void> {
    const isElement = tags.length === 3 && ["Array", "Set", "Map"].includes(typeOf(tags[2]));
    const isOptions = tags.length > 1 && typeOf(tags.at(-1)) === "Object";
    const kv = this.kv.within(...(tags.splice(isElement ? 1 : isOptions ? -1 : tags.length) as []));
    const puts = namesOf(tags).map((tag) => this.putTag(this.key("t", tag)));
    while (puts.length) await send(kv, { operations: puts.splice(0, TAGS_PER_TRANSACTION) }, true);
  }

  /** Invalidates the tags with the commit of `change`. */
  invalidateIn(change: Change, ...tags: string[]): void {
    const operations = namesOf(tags).map((tag) => this.putTag(this.key("t", tag)));
    include(change, this.kv, { operations });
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
    const run = (records: (StoredRecord | undefined)[]) => {
      flight.inputs.add(this.kv, this.generations(this.own(tags), records));
      return flight.compute(compute, Number(this.leaseMs));
    };
    for (const awaited = new Set<bigint>(); !seen.data; seen = await this.read(this.kv, id, tags)) {
      if (seen.lease) {
        // If no value can be stored, the processes must not compute one after another.
        if (awaited.add(seen.lease.revision).size > MAX_FUTILE_WAITS) {
          return run(keys.map((key) => seen.records.get(`${key}`)));
        }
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
        const result = await run(recordsOf(begun));
        flight.lease = undefined; // Callers that see its end still share the outcome.
        const validAt = moment();
        isStored = await this.fill(id, result.data, flight.inputs, begun);
        return isStored ? { ...result, validAt } : result;
      } finally {
        flight.lease = undefined;
        // If this fails too, the lease expires.
        if (!isStored) await this.kv.txn({ checks: [held], operations: [release] }).catch(() => {});
      }
    }
    return { value: this.use(seen, flight.inputs), data: seen.data, validAt: seen.began };
  }

  /** Stores a computed value, unless the lease or one of its own or inherited tags has changed. */
  private async fill(
    id: string,
    data: Buffer,
    inputs: Inputs,
    begun: TransactionResult,
  ): Promise<boolean> {
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const generations = new Map(inputs.tags);
    if ([...inputs.clients].some((client) => client !== this.kv)) return this.refuse(ELSEWHERE);
    if (inputs.isOutdated) return false;
    const put = () => this.putEntry(entry, data, generations, begun, this.ttlMs);
    if (!put().fits) return this.refuse(TOO_MANY);
    try {
      if (this.needsRecords(this.ttlMs) && !(await this.createAbsent(generations))) return false;
      const { checks, operations, fits } = put();
      if (!fits) return this.refuse(TOO_MANY);
      this.remember(id, [...generations.keys()]);
      const { succeeded } = await this.kv.txn({
        checks: [{ key: lease, revision: begun.revision }, ...checks],
        operations: [...operations, { delete: { key: lease } }],
      });
      return succeeded;
    } catch (error) {
      if (!hasReason(error, "CROSS_PARTITION")) throw error;
      return this.refuse(ELSEWHERE);
    }
  }

  /** Gives inherited tags their records. Returns false if one may have been invalidated. */
  private async createAbsent(generations: Generations): Promise<boolean> {
    const absent = [...generations].filter(([, { revision }]) => !revision);
    if (!absent.length) return true;
    if (this.kv.evicts) return false;
    const keys = absent.map(([key]) => Buffer.from(key));
    const { succeeded, revision, logTimeMs } = await this.kv.txn(this.creating([], keys));
    for (const [key, tag] of absent) {
      generations.set(key, { ...tag, revision, writtenMs: Number(logTimeMs) });
    }
    return succeeded;
  }

  private refuse(reason: string): false {
    const message = `the cache "${this.name}" does not store some computed values, because ${reason}`;
    if (!WARNED.has(message)) process.emitWarning(message);
    WARNED.add(message);
    return false;
  }

  /** Returns the value of a valid entry, and adds its tags to the inputs of a computation. */
  private use({ data, tags = [], records }: Seen, inputs?: Inputs): T {
    if (inputs) {
      const found = tags.map(({ cache, tag }) => records.get(`${tagKey(cache, tag)}`));
      inputs.add(this.kv, this.generations(tags, found));
    }
    return fromJson<T>(data!);
  }

  private own(tags: string[]) {
    return tags.map((tag) => ({ cache: this.name, tag }));
  }

  private generations(
    tags: { cache: string; tag: string }[],
    records: (StoredRecord | undefined)[],
  ): Generations {
    return new Map(
      tags.map(({ cache, tag }, i) => {
        const { revision = 0n, updateTimeMs = 0 } = records[i] ?? {};
        return [`${tagKey(cache, tag)}`, { cache, tag, revision, writtenMs: Number(updateTimeMs) }];
      }),
    );
  }

  /**
   * Reads an entry, and the records that decide whether it is valid. With `tags`, it reads all that
   * a computation needs. Only the entry names all these records, so a wrong guess reads again.
   */
  private async read(kv: Kvorum, id: string, tags?: string[]): Promise<Seen> {
    const [entryKey, leaseKey] = [`${this.key("e", id)}`, `${this.key("l", id)}`];
    const own = tags ? [leaseKey, ...tags.map((tag) => `${this.key("t", tag)}`)] : [];
    for (let needed = this.dependencies.get(id) ?? []; ;) {
      const began = moment();
      const keys = [...new Set([entryKey, ...own, ...needed])];
      const result = await send(kv, reading(keys.map((key) => Buffer.from(key))));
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
      const written = decodeMetadata(entry.metadata);
      if (tags && (written.v ?? 1) < FORMAT) return miss;
      if (tags?.some((tag) => !Object.hasOwn(written.tags ?? {}, tag))) return miss;
      const [captured, at] = [capturedTags(this.name, written), written.at ?? Infinity];
      needed = captured.map(({ cache, tag }) => `${tagKey(cache, tag)}`);
      if (written.stale) needed.push(`${this.key("f", id)}`);
      this.remember(id, needed);
      if (!needed.every((key) => records.has(key))) continue;
      const ttlMs = entry.expireTimeMs ? entry.expireTimeMs - entry.updateTimeMs : Infinity;
      const isCurrent = ({ generation }: { generation: number }, i: number) => {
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
      if (!isFresh || !captured.every(isCurrent)) return miss;
      const data = written.notes ? entry.value.subarray(0, -written.notes) : entry.value;
      return { ...miss, data, tags: captured };
    }
  }

  private remember(id: string, keys: string[]): void {
    this.dependencies.delete(id);
    if (keys.length) this.dependencies.set(id, keys);
    if (this.dependencies.size > REMEMBERED_ENTRIES)
      this.dependencies.delete(this.dependencies.keys().next().value!);
  }

  /** Reads the tags, and creates the records that a new entry needs. */
  private async capture(kv: Kvorum, keys: Buffer[], ttlMs: bigint): Promise<TransactionResult> {
    await kv.ready();
    if (!this.needsRecords(ttlMs)) return send(kv, reading(keys));
    if (this.recorded.size > REMEMBERED_TAGS) this.recorded.clear();
    let absent = keys.filter((key) => !this.recorded.has(`${key}`));
    for (const key of absent) this.recorded.add(`${key}`);
    for (;;) {
      const otherwise = absent.length ? reading(keys).operations : [];
      const read = await send(kv, { ...this.creating(keys, absent), otherwise });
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

  /** Returns the transaction that stores an entry. `read` has read its own tags. */
  private putEntry(
    entry: Buffer,
    value: Buffer,
    generations: Generations,
    read: TransactionResult,
    ttlMs: bigint,
  ) {
    const checks = [...generations].map(([key, { revision }]) => ({
      key: Buffer.from(key),
      revision,
    }));
    const all = [...generations.values()];
    const { metadata, isFenced } = encodeMetadata(this.name, all, Number(read.logTimeMs));
    const touches = checks.map(({ key }) => ({ touch: { key, ttlMs: this.tagMs } }));
    const operations = [
      ...(this.needsRecords(ttlMs) ? touches : []),
      ...(isFenced ? [this.putTag(this.key("t", FENCE))] : []),
      { put: { key: entry, value, metadata, ttlMs } },
    ];
    const fits = metadata.length <= MAX_METADATA_BYTES && all.length <= MAX_TAGS;
    return { checks, operations, fits };
  }

  private putTag(key: Buffer) {
    return { put: { key, value: NULL, ttlMs: this.tagMs } };
  }

  private key(kind: "e" | "f" | "l" | "t", text: string): Buffer {
    return below(`cache:${this.name}:${kind}:`, text);
  }
}
