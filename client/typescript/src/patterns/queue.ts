// Adds jobs to the queues whose workers run in Python, and cancels them.
// proto/patterns.md has the keys.
import { randomBytes } from "node:crypto";
import { CALL, type CallOptions, checkText, integer } from "../base/arguments.js";
import { nonNegative, type OptionsOf, options, required, type Rest } from "../base/arguments.js";
import { wrongType } from "../base/arguments.js";
import { type Change, include } from "../calls/change.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { escapePart, fromJson, toJson, unescapePart, utf8 } from "../base/encoding.js";
import { hasReason } from "../base/errors.js";
import { typeOf } from "../base/json.js";
import { indexValue } from "./shared/index-values.js";
import { inTurn } from "./shared/turns.js";

const checkKey = (key: string) => {
  if (!utf8(key).length) throw new RangeError("the key of a job cannot be empty");
};
const MAX_GROUP_BYTES = 128;
const checkGroup = (group: string) => {
  const { length } = utf8(checkText(group, "a group"));
  if (!length || length > MAX_GROUP_BYTES)
    throw new RangeError(`the name of a group has 1 to ${MAX_GROUP_BYTES} bytes, not ${length}`);
};
const JOB = options({
  /** No worker takes the job before this delay is over, by the clock of the cluster. */
  delayMs: nonNegative,
  /** Instead of a delay. A time in the past means now. */
  at: (time: Date) => {
    if (typeOf(time) !== "Date") throw wrongType("a Date", time);
    if (Number.isNaN(+time)) throw new RangeError("the Date is invalid");
  },
  /** Jobs with a higher priority come first. The default is 0. */
  priority: integer,
  /** At most one job with this key is in the queue, not counting dead ones. */
  key: checkKey,
  /** The jobs of a group run one at a time, in the order of their commits. Groups take turns. */
  group: checkGroup,
});
const PUT = options({ ...JOB.fields, ...CALL.fields });
const PUT_NEW = options({ ...PUT.fields, key: required(checkKey) });
const DEBOUNCE = options({
  key: required(checkKey),
  /** The job runs when this time has passed without another call. */
  delayMs: required(nonNegative),
  /** The job is due at the latest this time after the first call. */
  maxDelayMs: nonNegative,
  priority: integer,
  /** Without it, the job stays in the group of the one that it replaces. */
  group: checkGroup,
  ...CALL.fields,
});
const BY_KEY = options({ key: required(checkKey) });
export type JobOptions = OptionsOf<typeof JOB>;

type StoredJob = NonNullable<Awaited<ReturnType<Kvorum["get"]>>>;
/** The metadata of a job. */
type Notes = { place: string; key?: string; every_ms?: number; first_due?: string } & Debounced;
type Debounced = { follows?: string; first_call?: string; last_call?: string };
type Transaction = Parameters<Kvorum["txn"]>[0];
/** A call of `debounce`. `id` is its result, when this or a later call has written a job. */
type Call = Omit<OptionsOf<typeof DEBOUNCE>, keyof CallOptions> & { value: Buffer; id?: string };
/** The calls with one client and key that have not returned. `name` begins their `last_call`. */
type Burst = { name: string; calls: Set<Call> };

const BURSTS = new WeakMap<object, Map<string, Burst>>();
const MAX_PAUSE_MS = 250;
/** The place of a job up to this size has a copy of it, which saves its worker a round trip. */
const MAX_COPY_BYTES = 3 << 10;
const HEADROOM = { useHeadroom: true };
const NULL = toJson(null);
let lastMicroseconds = 0;

export class Queue<T = unknown> {
  private readonly prefix: string;
  private readonly index: string;

  constructor(
    private readonly kv: Kvorum,
    name: string,
  ) {
    checkClient(kv).checkPattern(name);
    [this.prefix, this.index] = [`queue:${name}:`, `queue.${name}`];
  }

  /** Adds a job, and returns its ID. If a job has the `key` already, this only returns its ID. */
  async put(value: T, ...rest: Rest<OptionsOf<typeof PUT>>): Promise<string> {
    return (await this.add(value, PUT(...rest))).id;
  }

  /** Like `put`, but returns undefined if nothing was added, because another job has the `key`. */
  async putNew(value: T, given: OptionsOf<typeof PUT_NEW>): Promise<string | undefined> {
    const { id, isAdded } = await this.add(value, PUT_NEW(given));
    return isAdded ? id : undefined;
  }

  private async add(value: T, { timeoutMs, signal, ...job }: OptionsOf<typeof PUT>) {
    const { id, operations } = this.adding(toJson(value), job);
    try {
      await this.kv.txn({ operations }, { timeoutMs, signal });
      return { id, isAdded: true };
    } catch (error) {
      if (!hasReason(error, "UNIQUE_VIOLATION")) throw error;
      return { id: error.metadata.owner.slice(`${this.prefix}job:`.length), isAdded: false };
    }
  }

  /**
   * Adds a job in place of the waiting one with this `key`, and returns the ID of the job. The delay
   * begins again. If that job is running, the new one begins after it, and it is not retried.
   *
   * Of concurrent calls with one client, the last one gives the value. Between processes, any of
   * the concurrent calls can give it.
   */
  async debounce(value: T, given: OptionsOf<typeof DEBOUNCE>): Promise<string> {
    const { timeoutMs = this.kv.timeoutMs, signal, ...job } = DEBOUNCE(given);
    const [kv, call] = [this.kv.within({ timeoutMs, signal }), { ...job, value: toJson(value) }];
    const name = `${this.index}:${job.key}`;
    const bursts = BURSTS.get(kv.space) ?? new Map<string, Burst>();
    const burst = bursts.get(name) ?? { name: newId(), calls: new Set() };
    BURSTS.set(kv.space, bursts.set(name, burst));
    burst.calls.add(call);
    try {
      return await inTurn(kv, name, () => this.complete(kv, burst, call));
    } finally {
      burst.calls.delete(call);
      if (!burst.calls.size) bursts.delete(name);
    }
  }

  /** Writes the newest value of the burst, which completes all of its calls. */
  private async complete(kv: Kvorum, burst: Burst, own: Call): Promise<string> {
    for (let attempt = 0; !own.id; attempt++) {
      if (attempt) await kv.pause(Math.random() * Math.min(MAX_PAUSE_MS, 2 * 2 ** attempt));
      const earlier = [...burst.calls];
      const record = await this.find(kv, { key: own.key });
      const calls = [...burst.calls].filter((call) => !call.id);
      const newest = { ...calls.at(-1)!, group: calls.findLast((call) => call.group)?.group };
      const written = await this.replace(kv, newest, burst.name + newId(), record);
      const id = written ?? winner(burst, newest, record, await this.find(kv, { key: own.key }));
      // The winner may have returned before the calls that began during the read.
      for (const call of written ? calls : earlier) call.id ??= id;
    }
    return own.id;
  }

  /** Returns the ID of the job, or undefined if the record has changed or another has the key. */
  private async replace(kv: Kvorum, call: Call, token: string, record?: StoredJob) {
    try {
      for (const { id, ...change } of this.replacements(call, token, record)) {
        const { failedCheck } = await kv.txn(change);
        if (failedCheck === undefined) return id;
        if (failedCheck === 0) break;
      }
    } catch (error) {
      if (!hasReason(error, "UNIQUE_VIOLATION")) throw error;
    }
  }

  /** The transactions that replace a job: for each place where it can wait, and if it runs. */
  private *replacements(
    { value, key, delayMs, maxDelayMs = Infinity, priority, group }: Call,
    last_call: string,
    record?: StoredJob,
  ): Generator<Transaction & { id: string }> {
    const now = Date.now();
    const adding = (
      { checks, operations = [] }: Transaction,
      firstMs: number,
      follows?: string,
    ) => {
      const waitMs = Math.max(Math.min(delayMs, firstMs + maxDelayMs - now), 0);
      const notes = { follows, first_call: timeOf(firstMs * 1000), last_call };
      const added = this.adding(value, { key, delayMs: waitMs, priority, group }, notes, now);
      return { id: added.id, checks, operations: [...operations, ...added.operations] };
    };
    if (!record) return yield adding({}, now);

    const { notes, unchanged, places, deleting } = this.read(record);
    const [id, part] = [idOf(notes), positionOf(notes.place).group];
    group ??= part && unescapePart(part);
    const firstMs = millisecondsOf(notes.first_call) || now;
    const isDue = firstMs + maxDelayMs <= now && millisecondsOf(dueOf(notes)) <= now;
    for (const [position, change] of deleting.entries()) {
      if (isDue && part === (group && escapePart(group))) {
        // Only the value changes, so that the job keeps its turn. Its place loses the copy.
        const [metadata, indexEntries] = [toJson({ ...notes, last_call }), this.unique(key)];
        const puts = [
          { key: record.key, value, metadata, indexEntries },
          { key: places[position]!, value: NULL },
        ];
        yield { id, checks: change.checks, operations: puts.map((put) => ({ put })) };
      } else yield adding(change, firstMs, notes.follows);
    }
    if (notes.follows) {
      // A worker that has taken the job too early only puts it back, so it has not begun.
      const checks = [
        unchanged,
        { key: this.key(`job:${notes.follows}`), exists: true },
        { key: this.key(`dead:${notes.follows}`), exists: false },
      ];
      yield adding({ checks, operations: deleting[0]!.operations }, firstMs, notes.follows);
    }
    const metadata = toJson({ ...notes, key: undefined, passed_key: key });
    const checks = [unchanged, ...places.map((key) => ({ key, exists: false }))];
    const put = { key: record.key, value: record.value, metadata };
    yield adding({ checks, operations: [{ put }] }, now, id);
  }

  /** Adds a job in a transaction, which fails with UNIQUE_VIOLATION if a job has the `key`. */
  putTo(change: Change, value: T, ...rest: Rest<JobOptions>): string {
    const { id, operations } = this.adding(toJson(value), JOB(...rest));
    include(change, this.kv, { operations });
    return id;
  }

  /** Lets workers take no job of this group until `resume`. False if it was paused already. */
  async pause(group: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    const key = this.pausedKey(group);
    const change = {
      checks: [{ key, exists: false }],
      operations: [{ put: { key, value: NULL } }],
    };
    return (await this.kv.within(...rest).txn(change, HEADROOM)).failedCheck === undefined;
  }

  /** Lets the jobs of a paused group run again. False if it was not paused. */
  async resume(group: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    const key = this.pausedKey(group);
    const operations = [{ delete: { key } }, this.markingChanged(escapePart(group))];
    const change = { checks: [{ key, exists: true }], operations };
    return (await this.kv.within(...rest).txn(change, HEADROOM)).failedCheck === undefined;
  }

  private pausedKey(group: string): Buffer {
    checkGroup(group);
    return this.key(`group:paused:${escapePart(group)}`);
  }

  /** Asks the workers to look at a group. Its name is escaped. */
  private markingChanged(group: string) {
    return { append: { prefix: this.key(`group:changed:${group}:`), values: [] } };
  }

  /** Deletes a job unless a worker has taken it, or it is dead. True means that it will not run. */
  async cancel(job: string | { key: string }, ...rest: Rest<CallOptions>): Promise<boolean> {
    const kv = this.kv.within(...rest);
    for (let record; (record = await this.find(kv, job));) {
      let failedCheck;
      for (const change of this.read(record).deleting) {
        ({ failedCheck } = await kv.txn(change, HEADROOM));
        if (failedCheck === undefined) return true;
      }
      if (failedCheck === 1) break;
    }
    return false;
  }

  /** Decodes a job. `deleting` has one transaction for each place at which it can wait. */
  private read(record: StoredJob) {
    const notes = fromJson<Notes>(record.metadata);
    if (notes.every_ms) throw new RangeError("the job has a schedule: unschedule it in Python");
    // A worker can move a delayed job to a ready place. It does not change the record for this.
    const moved = notes.place.replace(/^later:(.*?):(.*?):/, "ready:$2:$1:");
    const { group, number } = positionOf(notes.place);
    const below = group ? "group:" : "";
    const places = [...new Set([notes.place, moved])].map((one) =>
      this.key(`${below}place:${one}`),
    );
    const all = [record.key, ...places, this.key(`${below}hold:${notes.place}`)];
    if (number !== "0") all.push(this.key(`group:line:${group}:${number.padStart(19, "0")}`));
    const operations = [
      ...all.map((key) => ({ delete: { key } })),
      ...(group ? [this.markingChanged(group)] : []),
    ];
    const unchanged = { key: record.key, revision: record.revision };
    const deleting = places.map((key) => ({
      checks: [unchanged, { key, exists: true }],
      operations,
    }));
    return { notes, unchanged, places, deleting };
  }

  private async find(kv: Kvorum, job: string | { key: string }) {
    if (typeOf(job) === "Object") {
      const index = { index: this.index, value: utf8(BY_KEY(job as { key: string }).key) };
      return (await kv.list({ index, pageSize: 1 })).records.at(0);
    }
    const record = await kv.get(this.key(`job:${checkText(job as string, "the ID of a job")}`));
    if (record || /^[0-9a-f]{16}$/.test(job as string)) return record;
    throw new RangeError("the text is not the ID of a job: for the key of a job, pass { key }");
  }

  private adding(
    value: Buffer,
    { delayMs, at, priority = 0, key, group }: JobOptions,
    debounced?: Debounced,
    now = Date.now(),
  ) {
    if (at && delayMs !== undefined) throw new TypeError("give either delayMs or at");
    const id = newId();
    const waitMs = at ? Math.max(+at - now, 0) : (delayMs ?? 0);
    const [time, urgency] = [
      timeOf(at && waitMs ? +at * 1000 : distinct(now) + waitMs * 1000),
      `${indexValue(-priority)}`.slice(2),
    ];
    const [part, below] = group ? [escapePart(group), "group:"] : ["", ""];
    const plain = waitMs ? `later:${time}:${urgency}` : `ready:${urgency}:${time}`;
    const place = `${group ? `behind:${part}:${time}:${urgency}:0` : plain}:0:${id}`;
    const job = { value, metadata: toJson({ place, key, ...debounced }) };
    const indexEntries = key ? this.unique(key) : [];
    const hasCopy = !group && job.value.length + job.metadata.length <= MAX_COPY_BYTES;
    const puts = [
      { key: this.key(`job:${id}`), ...job, indexEntries },
      { key: this.key(`${below}place:${place}`), ...(hasCopy ? job : { value: NULL }) },
      ...(waitMs
        ? [{ key: this.key(`${below}hold:${place}`), value: NULL, ttlMs: BigInt(waitMs) }]
        : []),
    ];
    const joining = group
      ? [
          { append: { prefix: this.key(`group:line:${part}:`), values: [toJson(place)] } },
          this.markingChanged(part),
        ]
      : [];
    return { id, operations: [...puts.map((put) => ({ put })), ...joining] };
  }

  private unique(key: string) {
    return [{ index: this.index, value: utf8(key), unique: true }];
  }

  private key(rest: string): Buffer {
    return utf8(this.prefix + rest);
  }
}

const newId = () => randomBytes(8).toString("hex");
const idOf = (notes: Notes) => notes.place.split(":").at(-1)!;

/** The job that another process has debounced between two reads. The call counts as earlier. */
function winner(burst: Burst, { group }: Call, seen?: StoredJob, now?: StoredJob) {
  const [before, notes] = [seen, now].map((one) => one && fromJson<Notes>(one.metadata));
  const call = notes?.last_call;
  if (!call || call === before?.last_call || call.startsWith(burst.name)) return;
  if (!group || escapePart(group) === positionOf(notes.place).group) return idOf(notes);
}

/** When a job was due first. */
function dueOf({ first_due, place }: Notes): string | undefined {
  return first_due ?? place.split(":")[place.startsWith("later:") ? 1 : 2];
}

/** Undoes `timeOf`. NaN for other text. */
function millisecondsOf(time = ""): number {
  return Date.parse(time.replace(/^(....)(..)(..T..)(..)(.{6}).*/, "$1-$2-$3:$4:$5Z"));
}

/** The escaped group of a place, and the number of its entry in the line of that group. */
function positionOf(place: string): { group?: string; number: string } {
  const parts = place.split(":");
  if (parts.length < 7) return { number: "0" };
  return { group: parts[parts[0] === "behind" ? 1 : 4], number: parts[5] };
}

/** The time orders the jobs, so those of one millisecond get increasing microseconds. */
function distinct(nowMs: number): number {
  const isTaken = nowMs * 1000 <= lastMicroseconds && lastMicroseconds < (nowMs + 1000) * 1000;
  return (lastMicroseconds = isTaken ? lastMicroseconds + 1 : nowMs * 1000);
}

function timeOf(microseconds: number): string {
  const time = new Date(Math.floor(microseconds / 1000)).toISOString().replace(/[-:Z]/g, "");
  return `${time}${`${microseconds % 1000}`.padStart(3, "0")}Z`;
}
