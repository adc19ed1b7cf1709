// A cache with tags. After an invalidation, no program gets a value that was computed before it.
import {
  CALL,
  type CallOptions,
  callable,
  checkText,
  choice,
  listOf,
  type OptionsOf,
  options,
  positive,
  type Rest,
  required,
  wrongType,
} from "../../base/arguments.js";
import { outsideTransaction } from "../../base/transaction-guard.js";
import { type Change, include } from "../../calls/change.js";
import { checkClient, type Kvorum } from "../../calls/client.js";
import { below, prefixRange, sha256, toJson } from "../../base/encoding.js";
import { hasReason, KvorumError } from "../../base/errors.js";
import {
  type DeepPartial,
  type Record as StoredRecord,
  type Transaction,
  TransactionResult,
} from "../../generated/kvorumpb/v1/command.js";
import { typeOf } from "../../base/json.js";
import { clearTimeout, performance, setTimeout, sleep } from "../../base/timers.js";
import { Inputs } from "./inputs.js";
import {
  byPlace,
  capturedTags,
  decodeEntry,
  encodeEntry,
  FORMAT,
  type Generation,
  nameOf,
  type Place,
  type Tag,
  tagKey,
} from "./metadata.js";
import { breakerOf, isAway, suspect } from "./outage.js";
import { decodeValue, type Encoded, encodeValue, type Stored } from "./values.js";
import { type Flight, Flights, moment, type Result } from "./flights.js";

/** The records on which an entry depends: its tags, and the key of its record for freshness. */
type Dependencies = { tags: Tag[]; fresh?: string };

/** The result of a read. */
type Seen = {
  /** The value of the entry, if it is valid. */
  encoded?: Encoded;
  /** The tags of a valid entry. */
  tags?: Tag[];
  /** The moment before the read was sent. */
  began: number;
  /** The revision of the entry, valid or not. It is 0n if the entry is absent. */
  revision: bigint;
  storeRevision: bigint;
  lease?: StoredRecord;
  /** All records that were read, by their names. */
  records: Map<string, StoredRecord | undefined>;
};

const NULL = toJson(null);
const MAX_TAG_BYTES = 4052;
const MAX_FUTILE_WAITS = 2;
/** Every program keeps an invalidation this long. A longer entry needs the records of its tags. */
const MIN_TAG_MS = 86_400_000;
const REMEMBERED_TAGS = 10_000;
const REMEMBERED_ENTRIES = 10_000;
/** Entries with more tags than `MANY_TAGS` would need too much memory. */
const REMEMBERED_LARGE_ENTRIES = 100;
const MANY_TAGS = 200;
const POLL_MS = 100;
const TAGS_PER_TRANSACTION = 512;
/** How many tags a transaction reads, besides an entry with its other records. */
const READ_TAGS = 1020;
/** How many tags a transaction checks. Each needs up to two operations. */
const CHECKED_TAGS = 500;
/** How long it may take to check the tags of an entry in several transactions, and to store it. */
const FILL_MS = 30_000;
const MAX_VALUE_BYTES = 25 * 2 ** 20;
const DEFAULT_LEASE_MS = 30_000;
/** For how many leases a computation can keep its entry. Only time shows that one hangs. */
const MAX_LEASES = 20;
const RENEWALS_PER_LEASE = 3;

const OTHER_CLUSTER = "the cached calls within them use another cluster";
const NO_ACCESS = "its client cannot use the namespace of the cached calls within them";
const TOO_LARGE = "they are too large together with their tags";
const TOO_SLOW = `they take more than ${MAX_LEASES} leases: if they do not hang, increase leaseMs`;

const OPTIONS = options({
  ttlMs: required(positive),
  /** The longest `ttlMs`, one day by default. */
  maxTtlMs: positive,
  /** When another caller takes over after a crash, 30 s by default. After 20 leases, one does anyway. */
  leaseMs: positive,
  /** With "compute", `getOrCompute` does without a store that is unavailable, full or closed. */
  onUnavailable: choice("throw", "compute"),
});
const SET = options({ ttlMs: positive, ...CALL.fields });

/** Each request would repeat a warning. */
const WARNED = new Set<string>();
/** All Cache objects of a client share their flights, because each request may create one. */
const FLIGHTS = new WeakMap<Kvorum, Flights>();
/** For each client, those for the tags in other namespaces. */
const PLACES = new WeakMap<Kvorum, Map<string, Kvorum>>();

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

const isUnreachable = (error: unknown) =>
  hasReason(error, "NAMESPACE_NOT_FOUND") || hasReason(error, "PERMISSION_DENIED");

const reading = (keys: Buffer[]) => ({ operations: keys.map((key) => ({ get: { key } })) });

/** Returns the result of each get of a transaction. */
function recordsOf({ results }: TransactionResult) {
  return results.filter(({ get }) => get).map(({ get }) => get!.record);
}

export class Cache<T> {
  private readonly ttlMs: bigint;
  private readonly maxTtlMs: number;
  private readonly leaseMs: bigint;
  /** For how long a computation can keep its entry. */
  private readonly maxMs: number;
  /** Tags that probably have a record. A wrong guess costs a round trip. */
  private readonly recorded = new Set<string>();
  /** For each ID, the records on which its entry depended. A wrong guess costs a round trip. */
  private readonly dependencies = new Map<string, Dependencies>();
  private readonly largeDependencies = new Map<string, Dependencies>();
  private readonly flights: Flights;
  private readonly computesInOutage: boolean;

  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    given: OptionsOf<typeof OPTIONS>,
  ) {
    const {
      ttlMs,
      maxTtlMs = MIN_TAG_MS,
      leaseMs = DEFAULT_LEASE_MS,
      onUnavailable,
    } = OPTIONS(given);
    checkClient(kv).checkPattern(name, { allowEviction: true });
    this.computesInOutage = onUnavailable === "compute";
    if (ttlMs > maxTtlMs) throw new RangeError("ttlMs is longer than maxTtlMs");
    this.ttlMs = positive(ttlMs);
    this.maxTtlMs = maxTtlMs;
    this.leaseMs = positive(Math.min(leaseMs, maxTtlMs, MIN_TAG_MS));
    this.maxMs = Math.min(MAX_LEASES * Number(this.leaseMs), MIN_TAG_MS);
    this.flights = FLIGHTS.get(kv) ?? new Flights();
    FLIGHTS.set(kv, this.flights);
  }

  private get tagMs(): bigint {
    return positive(this.kv.evicts ? this.maxTtlMs : Math.max(this.maxTtlMs, MIN_TAG_MS));
  }

  /** Whether a new entry is only valid while its tags in this place have records. */
  private needsRecords(ttlMs: bigint, place?: Place): boolean {
    return this.clientOf(place).evicts || ttlMs > MIN_TAG_MS;
  }

  async get(id: string, ...rest: Rest<CallOptions>): Promise<Stored<T> | undefined> {
    const seen = await this.read(this.kv.within(...rest), id);
    return seen.encoded && decodeValue<Stored<T>>(this.use(seen, Inputs.around()));
  }

  /**
   * If several callers miss the entry, one of them computes it, and the others wait. Every caller
   * gets its own copy of the stored value, in which an instance of a class has become its
   * `toJSON()` or its own fields. If `compute` throws, one of the waiting callers computes again,
   * and the others share that outcome. An entry that lacks one of the tags counts as missing. The
   * new entry also gets the tags of the cached values that `compute` uses. A timeout ends the wait
   * for the store and for others, but not for the caller's own computation.
   */
  async getOrCompute(
    id: string,
    tags: string[],
    compute: () => T | Stored<T> | Promise<T | Stored<T>>,
    options?: CallOptions,
  ): Promise<Stored<T>> {
    const [kv, names] = [this.kv.within(options), namesOf(tags)];
    const breaker = this.computesInOutage ? breakerOf(this.kv, this.name) : undefined;
    const began = performance.now();
    checkText(id, "an ID");
    callable(compute);
    let own: Promise<unknown> | undefined;
    const run = () => (own = (async () => outsideTransaction(compute))());
    let hasLeft = false;
    try {
      if (!breaker?.refuse()) {
        const seen = await this.read(kv, id, names);
        breaker?.onAnswer();
        if (seen.encoded) return decodeValue(this.use(seen, Inputs.around()));
        const name = JSON.stringify([this.name, id, names.toSorted()]);
        this.flights.endWithoutLease(name, seen.storeRevision, seen.lease?.revision);
        // The flight serves other callers too, so it has no limits.
        const work = (flight: Flight) =>
          this.obtain(id, names, () => (hasLeft ? leave() : run()), seen, flight);
        return await kv.limited(() =>
          outsideTransaction(() => this.flights.share<Stored<T>>(name, seen.began, work)),
        );
      }
    } catch (error) {
      hasLeft = true;
      if (breaker && !own && hasReason(error, "CALL_ABORTED"))
        void suspect(this.kv, this.name, performance.now() - began);
      const isOutage = error instanceof KvorumError && error.isOutage;
      if (!((own && isOutage && kv.limits) || (breaker && isAway(error)))) throw error;
      if (isOutage) void breaker?.onTimeout(error, began);
    }
    // The tags of this value are unknown, so no entry may be derived from it.
    const around = Inputs.around();
    if (around) around.isOutdated = true;
    return decodeValue(encodeValue(await (own ?? run())));
  }

  /**
   * Stores a value, and keeps a running computation from storing its own. If one of the tags is
   * invalidated during the call, the entry is deleted, and the result is false. An earlier
   * invalidation is not detected, so use `getOrCompute` for a value derived from other data.
   */
  async set(
    id: string,
    value: T | Stored<T>,
    tags: string[] = [],
    given?: OptionsOf<typeof SET>,
  ): Promise<boolean> {
    const { ttlMs: ms = Number(this.ttlMs), ...limits } = SET(given);
    // A longer entry could outlive an invalidation.
    if (ms > this.maxTtlMs) throw new RangeError("ttlMs is longer than the maxTtlMs of the cache");
    if (value === undefined) throw wrongType("a value that `get` can tell from a miss", value);
    const [kv, encoded, ttlMs] = [this.kv.within(limits), encodeValue(value), BigInt(ms)];
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const names = namesOf(tags);
    const keys = names.map((tag) => this.key("t", tag));
    const read = keys.length ? await this.capture(kv, keys, ttlMs) : TransactionResult.create();
    const generations = this.generations(this.own(names), recordsOf(read));
    Inputs.around()?.add(this.kv, generations);
    const { checks, operations } = this.checking(generations, ttlMs);
    const stored = encodeEntry(this.name, encoded, generations, Number(read.logTimeMs));
    this.remember(id, { tags: generations });
    const { succeeded } = await send(kv, {
      // A tag that was invalidated and has expired since the read has the revision 0 again.
      checks: this.kv.evicts ? checks : keys.map((key) => ({ key, unchangedSince: read.revision })),
      operations: [...operations, ...this.putEntry(id, stored, ttlMs)],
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
    compute: () => unknown,
    seen: Seen,
    flight: Flight,
  ): Promise<Result> {
    const [entry, lease] = [this.key("e", id), this.key("l", id)];
    const keys = tags.map((tag) => this.key("t", tag));
    const run = (records: (StoredRecord | undefined)[]) => {
      flight.inputs.add(this.kv, this.generations(this.own(tags), records));
      return flight.compute(compute, this.maxMs);
    };
    for (
      const awaited = new Set<bigint>();
      !seen.encoded;
      seen = await this.read(this.kv, id, tags)
    ) {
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
        const result = await run(recordsOf(begun)).finally(this.renew(held, keys));
        flight.lease = undefined; // Callers that see its end still share the outcome.
        const validAt = moment();
        isStored = await this.fill(id, result.encoded, flight.inputs, begun);
        return isStored ? { ...result, validAt } : result;
      } finally {
        flight.lease = undefined;
        // If this fails too, the lease expires.
        if (!isStored) await this.kv.txn({ checks: [held], operations: [release] }).catch(() => {});
      }
    }
    return { encoded: this.use(seen, flight.inputs), validAt: seen.began };
  }

  /** Renews a lease, so that it ends after `maxMs` at the latest. The result stops this. */
  private renew(held: { key: Buffer; revision: bigint }, tags: Buffer[]): () => void {
    const leaseMs = Number(this.leaseMs);
    const last = performance.now() + this.maxMs - leaseMs;
    const renewal = () => {
      if (performance.now() > last) return void this.refuse(TOO_SLOW);
      timer = later();
      const touches = this.needsRecords(this.ttlMs) ? tags.map((key) => this.touchTag(key)) : [];
      const operations = [{ touch: { key: held.key, ttlMs: this.leaseMs } }, ...touches];
      // The lease can outlast an outage.
      send(this.kv, { checks: [held], operations }, true).catch(() => {});
    };
    const later = () => setTimeout(renewal, leaseMs / RENEWALS_PER_LEASE).unref();
    let timer = later();
    return () => clearTimeout(timer);
  }

  /** Stores a computed value, unless the lease or one of its own or inherited tags has changed. */
  private async fill(
    id: string,
    encoded: Encoded,
    inputs: Inputs,
    begun: TransactionResult,
  ): Promise<boolean> {
    const generations = inputs.tagsFor(this.kv, this.name);
    if (!generations) return this.refuse(OTHER_CLUSTER);
    if (inputs.isOutdated) return false;
    const places = generations.flatMap(({ place }) => (place ? [place] : []));
    // Only Python can select a partition by a key.
    if (places.some(([, partition]) => partition)) return this.refuse(NO_ACCESS);
    try {
      for (const client of new Set(places.map((place) => this.clientOf(place))))
        await client.ready();
      if (!(await this.createAbsent(generations))) return false;
      return await this.commitEntry(id, encoded, generations, begun);
    } catch (error) {
      if (!places.length || !isUnreachable(error)) throw error;
      PLACES.delete(this.kv);
      return this.refuse(NO_ACCESS);
    }
  }

  private async commitEntry(
    id: string,
    encoded: Encoded,
    generations: Generation[],
    begun: TransactionResult,
  ): Promise<boolean> {
    const stored = encodeEntry(this.name, encoded, generations, Number(begun.logTimeMs));
    if (stored.isAppended && stored.value.length > MAX_VALUE_BYTES) return this.refuse(TOO_LARGE);
    const held = { key: this.key("l", id), revision: begun.revision };
    const parts = byPlace(generations, CHECKED_TAGS);
    const isAtomic = parts.length <= 1 && !parts[0]?.[0].place;
    let { ttlMs } = this;
    if (!isAtomic) {
      // An invalidation can come between its check and the entry. Readers see it, but it must not
      // expire first. The lease limits this gap, and the entry ends that much earlier.
      const touch = { key: held.key, ttlMs: BigInt(FILL_MS) };
      await this.kv.txn({ checks: [held], operations: [{ touch }] });
      const results = await Promise.all(
        parts.map((tags) => this.clientOf(tags[0].place).txn(this.checking(tags, this.ttlMs))),
      );
      if (!results.every(({ succeeded }) => succeeded)) return false;
      if (ttlMs <= MIN_TAG_MS) ttlMs = BigInt(Math.min(Number(ttlMs), MIN_TAG_MS - FILL_MS));
    }
    const { checks, operations } = this.checking(isAtomic ? generations : [], ttlMs);
    this.remember(id, { tags: generations });
    const { succeeded } = await this.kv.txn({
      checks: [held, ...checks],
      operations: [...operations, ...this.putEntry(id, stored, ttlMs)],
    });
    return succeeded;
  }

  /** Creates the records that a new entry needs. Returns false if a tag may have been invalidated. */
  private async createAbsent(generations: Generation[]): Promise<boolean> {
    const absent = generations.filter(
      (one) => !one.revision && this.needsRecords(this.ttlMs, one.place),
    );
    for (const tags of byPlace(absent, CHECKED_TAGS)) {
      const client = this.clientOf(tags[0].place);
      if (client.evicts) return false;
      const { succeeded, revision, logTimeMs } = await client.txn(
        this.creating([], tags.map(tagKey)),
      );
      if (!succeeded) return false;
      for (const tag of tags) {
        generations[generations.indexOf(tag)] = { ...tag, revision, writtenMs: Number(logTimeMs) };
      }
    }
    return true;
  }

  private clientOf(place?: Place): Kvorum {
    if (!place || place[0] === this.kv.namespace) return this.kv;
    const clients = PLACES.get(this.kv) ?? new Map<string, Kvorum>();
    if (!clients.has(place[0])) {
      PLACES.set(this.kv, clients.set(place[0], this.kv.inNamespace(place[0])));
    }
    return clients.get(place[0])!;
  }

  private refuse(reason: string): false {
    const message = `the cache "${this.name}" does not store some computed values, because ${reason}`;
    if (!WARNED.has(message)) process.emitWarning(message);
    WARNED.add(message);
    return false;
  }

  /** Returns the value of a valid entry, and adds its tags to the inputs of a computation. */
  private use({ encoded, tags = [], records }: Seen, inputs?: Inputs): Encoded {
    inputs?.add(
      this.kv,
      this.generations(
        tags,
        tags.map((tag) => records.get(nameOf(tag))),
      ),
    );
    return encoded!;
  }

  private own(tags: string[]): Tag[] {
    return tags.map((tag) => ({ cache: this.name, tag }));
  }

  private generations(tags: Tag[], records: (StoredRecord | undefined)[]): Generation[] {
    return tags.map(({ cache, tag, place }, i) => {
      const { revision = 0n, updateTimeMs = 0 } = records[i] ?? {};
      return { cache, tag, place, revision, writtenMs: Number(updateTimeMs) };
    });
  }

  /**
   * Reads an entry, and the records that decide whether it is valid. With `tags`, it reads all that
   * a computation needs. Only the entry names all these records, so a wrong guess reads again.
   */
  private async read(kv: Kvorum, id: string, tags?: string[]): Promise<Seen> {
    const [entryKey, leaseKey] = [`${this.key("e", id)}`, `${this.key("l", id)}`];
    let needed = this.dependencies.get(id) ?? this.largeDependencies.get(id) ?? { tags: [] };
    for (;;) {
      const began = moment();
      const keys = [entryKey, ...(tags ? [leaseKey] : []), ...(needed.fresh ? [needed.fresh] : [])];
      const inherited = needed.tags.filter(
        ({ cache, tag, place }) => place || cache !== this.name || !tags?.includes(tag),
      );
      const { records, storeRevision, lost } = await this.readRecords(kv, keys, [
        ...this.own(tags ?? []),
        ...inherited,
      ]);
      const [entry, lease] = [records.get(entryKey), records.get(leaseKey)];
      const miss = { began, records, lease, revision: entry?.revision ?? 0n, storeRevision };
      if (!entry) return miss;
      const [written, encoded] = decodeEntry(entry);
      if (tags && (written.v ?? 1) < FORMAT) return miss;
      if (tags?.some((tag) => !Object.hasOwn(written.tags ?? {}, tag))) return miss;
      const [captured, at] = [capturedTags(this.name, written), written.at ?? Infinity];
      const fresh = written.stale ? `${this.key(written.appended ? "f:" : "f", id)}` : undefined;
      needed = { tags: captured, fresh };
      this.remember(id, needed);
      const names = captured.map(nameOf);
      if (names.some((name) => lost.has(name))) return miss;
      if (!names.every((name) => records.has(name)) || (fresh && !records.has(fresh))) continue;
      const ttlMs = entry.expireTimeMs ? entry.expireTimeMs - entry.updateTimeMs : Infinity;
      const isCurrent = ({ generation, place }: (typeof captured)[0], i: number) => {
        const tag = records.get(names[i]);
        // Versions up to 0.5.0 have stored long entries with the generation 0.
        const keptMs = generation || written.appended ? MIN_TAG_MS : this.tagMs;
        if (!tag) return !this.clientOf(place).evicts && ttlMs <= keptMs;
        return (
          tag.revision === BigInt(generation) &&
          (!!place || generation < entry.revision) &&
          tag.updateTimeMs <= at
        );
      };
      if ((fresh && !records.get(fresh)) || !captured.every(isCurrent)) return miss;
      return { ...miss, encoded, tags: captured };
    }
  }

  /**
   * Reads keys and tags. Several transactions are as safe as one, because each of them sees the
   * writes from before the call. `lost` has the names of the tags that this client cannot read.
   */
  private async readRecords(kv: Kvorum, keys: string[], tags: Tag[]) {
    const [records, lost] = [new Map<string, StoredRecord | undefined>(), new Set<string>()];
    const get = async (client: Kvorum, part: Tag[], first: string[] = []) => {
      const own = part.map(tagKey);
      const result = await send(client, reading([...first.map((key) => Buffer.from(key)), ...own]));
      const names = [...first, ...(part[0]?.place ? part.map(nameOf) : own.map(String))];
      for (const [i, record] of recordsOf(result).entries()) records.set(names[i], record);
      return result.revision;
    };
    const getOther = async (part: Tag[]) => {
      const [{ place }] = part;
      try {
        if (!place) return await get(kv, part);
        if (!place[1]) return await kv.limited(() => get(this.clientOf(place), part));
      } catch (error) {
        if (!place || !isUnreachable(error)) throw error;
        PLACES.delete(this.kv); // They would not find a namespace that is created again.
      }
      for (const tag of part) lost.add(nameOf(tag));
    };
    const isOne = tags.length <= READ_TAGS && !tags.some(({ place }) => place);
    if (isOne) return { records, lost, storeRevision: await get(kv, tags, keys) };
    const others = byPlace(tags, READ_TAGS).map(getOther);
    const [storeRevision] = await Promise.all([get(kv, [], keys), ...others]);
    return { records, lost, storeRevision };
  }

  private remember(id: string, needed: Dependencies): void {
    this.dependencies.delete(id);
    this.largeDependencies.delete(id);
    if (!needed.tags.length && !needed.fresh) return;
    const isLarge = needed.tags.length > MANY_TAGS;
    const known = (isLarge ? this.largeDependencies : this.dependencies).set(id, needed);
    if (known.size > (isLarge ? REMEMBERED_LARGE_ENTRIES : REMEMBERED_ENTRIES)) {
      known.delete(known.keys().next().value!);
    }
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

  /** Returns the transaction that checks tags of one place, and keeps their records if necessary. */
  private checking(tags: Generation[], ttlMs: bigint) {
    const checks = tags.map((tag) => ({ key: tagKey(tag), revision: tag.revision }));
    const isKept = this.needsRecords(ttlMs, tags[0]?.place);
    return { checks, operations: isKept ? checks.map(({ key }) => this.touchTag(key)) : [] };
  }

  /** Returns the operations that store an entry, and end its lease. */
  private putEntry(id: string, { value, metadata }: ReturnType<typeof encodeEntry>, ttlMs: bigint) {
    const put = { key: this.key("e", id), value, metadata, ttlMs };
    return [{ put }, { delete: { key: this.key("l", id) } }];
  }

  private touchTag(key: Buffer) {
    return { touch: { key, ttlMs: this.tagMs } };
  }

  private putTag(key: Buffer) {
    return { put: { key, value: NULL, ttlMs: this.tagMs } };
  }

  private key(kind: "e" | "f" | "f:" | "l" | "t", text: string): Buffer {
    return below(`cache:${this.name}:${kind}:`, text);
  }
}
