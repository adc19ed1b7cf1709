// Login sessions. Every write checks that its session exists, so no late request can restore one.
import { randomBytes } from "node:crypto";
import { crc32 } from "node:zlib";
import { CALL, type CallOptions, callable, checkText } from "../base/arguments.js";
import { type OptionsOf, options, positive, required, type Rest } from "../base/arguments.js";
import { withoutIndex, wrongType } from "../base/arguments.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { escapePart, fromJson, prefixRange, sha256, toJson, utf8 } from "../base/encoding.js";
import { hasReason } from "../base/errors.js";
import { typeOf } from "../base/json.js";

type Data = Record<string, unknown>;
type Session = { id: string; user: string | null; data: Data };
type Life = { user?: string | null; idle_ms: number; ends?: boolean; created_ms?: number | null };

const MAX_DATA_BYTES = 256 * 1024;
const PAGE_SIZE = 100;
export const RETIRED_MS = 60_000;
/** The TTL of an end record counts from its write, which follows the read that has computed it. */
const END_TOLERANCE_MS = 1000;

const STORE = options({
  /** A session ends after this time without a refresh. */
  ttlMs: required(positive),
  /** The maximum age. It also ends sessions that were created with a longer one, or with none. */
  lifetimeMs: positive,
});
const DESTROY_ALL = options({
  /** The ID or the token of a session that stays. */
  keep: (id: string) => {
    const isValid = /^([\w-]{16}|~?[\w-]{64})$/.test(checkText(id, "the ID of a session"));
    if (!isValid) throw new RangeError("expected the ID or the token of a session");
  },
  ...CALL.fields,
});

export function tokenOf(random: Buffer): string {
  const checksum = Buffer.alloc(4);
  checksum.writeUInt32BE(crc32(random));
  return Buffer.concat([random, checksum]).toString("base64url");
}

/** The cookie of Python's SessionMiddleware can have a tilde before the token. */
export function keysOf(name: string, cookie: string) {
  const token = checkText(cookie, "a token").replace(/^~/, "");
  const id = token.slice(0, 16);
  const parts = [`life:${sha256(token).toString("hex")}`, "data", "end", "refreshed"];
  const [life, data, end, refreshed] = parts.map((part) => utf8(`${name}:${id}:${part}`));
  return { id, life, data, end, refreshed, range: prefixRange(`${name}:${id}:`) };
}

/** Returns the entries of a life record, with which `ofUser` and `destroyAll` find it. */
export function entriesOf(name: string, id: string, user: string | null) {
  return user === null ? [] : [{ index: `${name}.user`, value: utf8(`${escapePart(user)}:${id}`) }];
}

function putMark(key: Buffer, ms: number) {
  return { put: { key, value: toJson(true), ttlMs: positive(Math.ceil(ms)) } };
}

function ignoreFullStore(error: unknown): undefined {
  if (!hasReason(error, "QUOTA_EXCEEDED")) throw error;
}

function checkData(data: Data, expected: string): Data {
  if (typeOf(data) !== "Object") throw wrongType(expected, data);
  return data;
}

function encode(data: Data): Buffer {
  const value = toJson(data);
  if (value.length > MAX_DATA_BYTES) throw new RangeError("a session has at most 256 KiB of data");
  return value;
}

/** A life record that was never written again is as old as its session. */
function createdMs({ value, updateTimeMs }: { value: Buffer; updateTimeMs: bigint }): number {
  return fromJson<Life>(value).created_ms ?? Number(updateTimeMs);
}

export class SessionStore {
  private readonly options: OptionsOf<typeof STORE>;

  constructor(
    private readonly kv: Kvorum,
    given: OptionsOf<typeof STORE>,
    private readonly name = "session",
  ) {
    this.options = STORE(given);
    checkClient(kv).checkPattern(name);
  }

  /** Returns the token, which only the browser of the user may get. */
  async create(
    user: string | null,
    ...given: [data?: Data, options?: CallOptions]
  ): Promise<string> {
    const [data = {}, ...rest] = withoutIndex(given);
    const value = encode(checkData(data, "an object as the data of a session"));
    const token = tokenOf(randomBytes(44));
    const keys = keysOf(this.name, token);
    const { ttlMs: idleMs, lifetimeMs } = this.options;
    const life: Life = { user, idle_ms: idleMs, ends: lifetimeMs !== undefined };
    const indexEntries = entriesOf(this.name, keys.id, user);
    await this.kv.within(...rest).txn({
      operations: [
        { put: { key: keys.life, value: toJson(life), ttlMs: positive(idleMs), indexEntries } },
        { put: { key: keys.data, value, ttlMs: positive(idleMs) } },
        putMark(keys.refreshed, idleMs / 10),
        ...(lifetimeMs === undefined ? [] : [putMark(keys.end, lifetimeMs)]),
      ],
    });
    return token;
  }

  /** Returns the session and restarts its idle time. Returns undefined if there is no session. */
  async refresh(token: string, ...rest: Rest<CallOptions>): Promise<Session | undefined> {
    return this.refreshWith(this.kv.within(...rest), token);
  }

  /**
   * Sets the fields that `change` returns. If it returns its argument, the fields that it has
   * deleted there are removed. Returns false if there is no session.
   */
  async update(token: string, change: (data: Data) => Data, ...rest: Rest<CallOptions>) {
    const kv = this.kv.within(...rest);
    callable(change);
    for (let found; (found = await this.read(kv, token)) && found.leftMs > 0;) {
      const { key, value, revision } = found.data;
      const data = fromJson<Data>(value);
      const copy = { ...data };
      const changed = checkData(change(copy), "the function to return the fields to set");
      const next = changed === copy ? copy : { ...data, ...changed };
      const put = { key, value: encode(next), keepTtl: true };
      const checks = [...found.checks, { key, revision }];
      if ((await kv.txn({ checks, operations: [{ put }] })).succeeded) return true;
    }
    return false;
  }

  async destroy(token: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    return this.destroyWith(this.kv.within(...rest), token);
  }

  /**
   * Returns all sessions of a user. With a `cursor`, which is empty at first, it returns one page.
   * Only the last page has an empty cursor.
   */
  async ofUser(user: string, ...given: [cursor?: string, options?: CallOptions]) {
    let [cursor, ...rest] = withoutIndex(given);
    const kv = this.kv.within(...rest);
    if (cursor !== undefined) return this.pageOf(kv, user, String(cursor ?? ""));
    const sessions = new Map<string, Session>(); // A rotation can move a session to the next page.
    do {
      const page = await this.pageOf(kv, user, cursor ?? "");
      for (const session of page.sessions) sessions.set(session.id, session);
      cursor = page.cursor;
    } while (cursor);
    return { sessions: [...sessions.values()] as (Session & { user: string })[], cursor };
  }

  /** Ends the session with this ID if it belongs to the user. Returns whether it existed. */
  async destroyOne(user: string, id: string, ...rest: Rest<CallOptions>): Promise<boolean> {
    const [kv, value] = [
      this.kv.within(...rest),
      utf8(`${escapePart(user)}:${checkText(id, "an ID")}`),
    ];
    return (await this.end(kv, (await this.lives(kv, { value })).lives)) > 0;
  }

  /**
   * Ends all sessions that the user has when the call begins, and returns their number. If another
   * call with `keep` has ended the kept one in the last minute, this ends none, so that one remains.
   */
  async destroyAll(user: string, ...rest: Rest<OptionsOf<typeof DESTROY_ALL>>): Promise<number> {
    const { keep, ...limits } = DESTROY_ALL(...rest);
    const [kv, kept] = [this.kv.within(limits), keep && keysOf(this.name, keep).id];
    let [count, cursor] = [0, ""];
    do {
      const { lives, next } = await this.lives(
        kv,
        { prefix: utf8(`${escapePart(user)}:`) },
        cursor,
      );
      const others = lives.filter(({ id }) => id !== kept);
      count += await this.end(kv, others, kept);
      cursor = next;
    } while (cursor);
    return count;
  }

  private async refreshWith(kv: Kvorum, token: string): Promise<Session | undefined> {
    const found = await this.read(kv, token);
    if (!found) return undefined;
    const { keys, stored, life, data, checks, leftMs, needsEnd } = found;
    if (leftMs <= 0) return this.destroyWith(kv, token).then(() => undefined);
    if (found.isDue) {
      const [key, ttlMs] = [keys.life, positive(life.idle_ms)];
      const value = toJson({ ...life, ends: true, created_ms: createdMs(stored) });
      const put = { key, value, ttlMs, indexEntries: stored.indexEntries };
      const writing = kv.txn({
        checks: needsEnd ? [...checks, { key, revision: stored.revision }] : checks,
        operations: [
          ...(needsEnd ? [{ put }, putMark(keys.end, leftMs)] : [{ touch: { key, ttlMs } }]),
          { touch: { key: keys.data, ttlMs } },
          putMark(keys.refreshed, life.idle_ms / 10),
        ],
      });
      // A full store does not refresh the session, but its user must still be able to log out.
      const result = await writing.catch(ignoreFullStore);
      // A concurrent request may have stored the new end first.
      if (result && !result.succeeded) return needsEnd ? this.refreshWith(kv, token) : undefined;
    }
    return { id: keys.id, user: life.user ?? null, data: fromJson<Data>(data.value) };
  }

  private async destroyWith(kv: Kvorum, token: string): Promise<boolean> {
    const { life, range } = keysOf(this.name, token);
    const checks = [{ key: life, exists: true }];
    return (await kv.txn({ checks, operations: [{ deleteRange: { range } }] })).succeeded;
  }

  private async pageOf(kv: Kvorum, user: string, cursor: string) {
    const prefix = utf8(`${escapePart(user)}:`);
    const { lives, next, nowMs } = await this.lives(kv, { prefix }, cursor);
    const operations = lives.flatMap(({ id }) =>
      ["data", "end"].map((part) => ({ get: { key: utf8(`${this.name}:${id}:${part}`) } })),
    );
    const results = lives.length ? (await kv.txn({ operations })).results : [];
    const sessions = lives.flatMap(({ id, record }, i) => {
      const [data, end] = results.slice(2 * i, 2 * i + 2).map(({ get }) => get!.record);
      const isOver = this.leftMs(record, nowMs) <= 0;
      const hasEnded = !data || isOver || (fromJson<Life>(record.value).ends && !end);
      return hasEnded ? [] : [{ id, user, data: fromJson<Data>(data.value) }];
    });
    return { sessions, cursor: next };
  }

  /** Returns a page of the life records in the index of the users. */
  private async lives(kv: Kvorum, selection: { prefix?: Buffer; value?: Buffer }, pageToken = "") {
    const index = { index: `${this.name}.user`, ...selection };
    const found = await kv.list({ index, pageSize: PAGE_SIZE, pageToken });
    const lives = found.records.flatMap((record) => {
      const [name, id, part] = record.key.toString().split(":");
      return name === this.name && part === "life" ? [{ id, record }] : [];
    });
    return { lives, next: found.nextPageToken, nowMs: found.nowMs };
  }

  /** Ends sessions. If they end in favor of the session `kept`, they are marked as retired. */
  private async end(kv: Kvorum, sessions: { id: string }[], kept?: string): Promise<number> {
    if (!sessions.length) return 0;
    const ranges = sessions.map(({ id }) => prefixRange(`${this.name}:${id}:`));
    const operations = ranges.map((range) => ({ deleteRange: { range } }));
    const retired = (id: string) => utf8(`${this.name}:retired:${id}`);
    const checks = kept ? [{ key: retired(kept), exists: false }] : [];
    let result;
    if (kept) {
      const marks = sessions.map(({ id }) => putMark(retired(id), RETIRED_MS));
      const marking = { checks, operations: [...operations, ...marks] };
      result = await kv.txn(marking, { useHeadroom: true }).catch(ignoreFullStore);
    }
    // Without the marks, the transaction needs no space.
    result ??= await kv.txn({ checks, operations });
    return result.results.filter(({ deleteRange }) => deleteRange?.deleted).length;
  }

  /** Returns the time until the session reaches the lifetime of this store. */
  private leftMs(life: { value: Buffer; updateTimeMs: bigint }, nowMs: bigint): number {
    return createdMs(life) + Number(this.options.lifetimeMs ?? Infinity) - Number(nowMs);
  }

  private async read(kv: Kvorum, token: string) {
    // A missing cookie is no session.
    if (!token || !/^~?[\w-]{64}$/.test(checkText(token, "a token"))) return undefined;
    const keys = keysOf(this.name, token);
    const { records, nowMs } = await kv.list({ range: keys.range });
    const find = (key: Buffer) => records.find((record) => record.key.equals(key));
    const [stored, data, end] = [keys.life, keys.data, keys.end].map(find);
    const life = stored && fromJson<Life>(stored.value);
    if (!life || !data || (life.ends && !end)) return undefined;
    const leftMs = this.leftMs(stored, nowMs);
    const storedMs = life.ends && end?.expireTimeMs ? end.expireTimeMs - nowMs : Infinity;
    const needsEnd = storedMs > leftMs + END_TOLERANCE_MS;
    const needed = life.ends ? [keys.life, keys.end] : [keys.life];
    const checks = needed.map((key) => ({ key, exists: true }));
    return { keys, stored, life, data, checks, leftMs, needsEnd, isDue: !find(keys.refreshed) };
  }
}
