// A store for express-session, with the keys of an Expiring. A session lasts as long as its cookie.
//
// express-session saves whole sessions. To keep a slow request from undoing a logout, the store
// remembers what each request has loaded, and saves only if the record is still the same. Otherwise
// it merges the changes (session-merge.ts).
//
// With `userField`, a login also has the records of a SessionStore, without data or a token. The
// metadata of its own record then names the user, and the login ends when those are deleted.
import { checkClient, type OptionsOf, options, positive, text, wrongType } from "./arguments.js";
import type { Kvorum } from "./client.js";
import { below, checkName, sha256, toJson, utf8 } from "./encoding.js";
import { hasReason } from "./errors.js";
import { entriesOf } from "./patterns/sessions.js";
import { inTurn } from "./patterns/turns.js";
import { type Cookie, fieldAt, merge, type Session } from "./session-merge.js";

type Callback = (error: unknown, session?: Session) => void;
/** A session as a request has seen it. `user` is empty if it has no records in the SessionStore. */
type Seen = { id: string; value: Buffer; revision: bigint; user: string };

const STORE = options({
  /** The beginning of the keys is `expiring:NAME:`. The default is "sessions". */
  name: checkName,
  /** How long an unused session lasts if its cookie has no `maxAge`. The default is one day. */
  ttlMs: positive,
  /** The field with the user's ID, such as "passport.user". It lets `destroyAll` end the logins. */
  userField: text,
  /** The name of the SessionStore that lists and ends the logins. The default is "session". */
  sessionStore: checkName,
});
export type ExpressStoreOptions = OptionsOf<typeof STORE>;

/**
 * Returns a store for the option `store` of express-session. `library` is the default export of
 * express-session, so this package does not depend on it.
 */
export function expressStore<Store extends object>(
  library: { Store: abstract new () => Store },
  kv: Kvorum,
  given?: ExpressStoreOptions,
): Store {
  if (!library?.Store)
    throw wrongType("express-session first, as in expressStore(session, kv)", library);
  const Base = library.Store as new () => Store;
  const sessions = new Sessions(checkClient(kv), STORE(given));
  return Object.assign(new Base(), {
    createSession(request: unknown, stored: Session): Session {
      const seen = sessions.seen.get(stored);
      const session = Base.prototype.createSession.call(this, request, stored);
      if (seen) sessions.seen.set(session, seen);
      return session;
    },
    get: (id: string, done: Callback) => answer(sessions.get(id), done),
    set: (id: string, session: Session, done?: Callback) => answer(sessions.set(id, session), done),
    touch: (id: string, session: Session, done?: Callback) =>
      answer(sessions.touch(id, session), done),
    destroy: (id: string, done?: Callback) => answer(sessions.destroy(id), done),
  });
}

class Sessions {
  readonly seen = new WeakMap<Session, Seen>();
  /** The last save of a request, until it ends. Many programs do not wait for `session.save`. */
  private readonly saving = new WeakMap<Session, Promise<void>>();
  private readonly options: Required<ExpressStoreOptions>;

  constructor(
    private readonly kv: Kvorum,
    given: ExpressStoreOptions,
  ) {
    const {
      name = "sessions",
      ttlMs = 86_400_000,
      userField = "",
      sessionStore = "session",
    } = given;
    this.options = { name, ttlMs, userField, sessionStore };
    if (userField) for (const one of [name, sessionStore]) kv.checkPattern(one);
  }

  async get(id: string): Promise<Session | undefined> {
    const found = await this.read(id);
    if (!found) return undefined;
    const session = decode(found.value);
    // `touch` only moves the expiry of the record, so the time in the stored cookie is outdated.
    if (session.cookie?.expires && found.expireTimeMs) {
      session.cookie.expires = new Date(Number(found.expireTimeMs)).toISOString();
    }
    this.seen.set(session, found);
    return session;
  }

  async set(id: string, session: Session): Promise<void> {
    const [value, earlier] = [encode(session), this.saving.get(session)];
    const save = () => this.save(id, session, value);
    // The earlier save of this request would otherwise look like the change of another one.
    const saving = earlier ? earlier.then(save, save) : save();
    if (this.seen.has(session) || session.id === id) this.saving.set(session, saving);
    try {
      await saving;
    } finally {
      if (this.saving.get(session) === saving) this.saving.delete(session);
    }
  }

  /** Restarts the time of a session. It never restores a session, and never changes its fields. */
  async touch(id: string, session: Session): Promise<void> {
    const [{ cookie }, saving] = [session, this.saving.get(session)];
    // The response waits for the touch, so the next request finds what this one has saved.
    if (saving) await Promise.allSettled([saving]);
    const [ttlMs, seen] = [this.ttl(cookie), this.seen.get(session)];
    // express-session does not call `set` if a view has changed only `cookie.maxAge`. Without such
    // a change, the stored cookie stays, because another request may have changed it.
    const change = seen && this.ttl(decode(seen.value).cookie) === ttlMs ? {} : { cookie };
    const touches = this.keysOf(id).map((key) => ({ touch: { key, ttlMs } }));
    try {
      for (let found; (found = await this.read(id, touches));) {
        const stored = decode(found.value);
        if (this.ttl(stored.cookie) === ttlMs && this.userOf(stored) === found.user) return;
        if (await this.write(id, { ...stored, ...change }, found)) return;
      }
    } catch (error) {
      if (!isFull(error)) throw error; // A full store must not fail the pages that only read.
    }
  }

  async destroy(id: string): Promise<void> {
    await this.kv.txn({ operations: this.keysOf(id).map((key) => ({ delete: { key } })) });
  }

  /** Returns the key of the session. With `userField`, its life and data records follow. */
  private keysOf(id: string): Buffer[] {
    const { name, userField, sessionStore } = this.options;
    const key = below(`expiring:${name}:`, id);
    if (!userField) return [key];
    const parts = [`life:${sha256(id).toString("hex")}`, "data"];
    return [key, ...parts.map((part) => utf8(`${sessionStore}:${publicId(id)}:${part}`))];
  }

  /** Returns undefined if the session has ended. The `touches` can precede or follow the read. */
  private async read(id: string, touches: { touch: { key: Buffer; ttlMs: bigint } }[] = []) {
    const keys = this.keysOf(id).slice(0, 2);
    const get = async (first: typeof touches) => {
      if (keys.length === 1 && !first.length) return [await this.kv.get(keys[0])];
      const operations = [...first, ...keys.map((key) => ({ get: { key } }))];
      const { results } = await this.kv.txn({ operations });
      return results.slice(first.length).map(({ get }) => get!.record);
    };
    // A write that returns a record could not use the stream. With partitions, neither call does.
    const [[record, life]] = await Promise.all(
      this.kv.isPartitioned || !touches.length
        ? [get(touches)]
        : [get([]), this.kv.txn({ operations: touches }).then(() => [])],
    );
    const user = this.options.userField && record?.metadata.toString();
    return record && (life || !user) ? { ...record, id, user: user ?? "" } : undefined;
  }

  /** `value` is what the session was when the request asked to save it. */
  private async save(id: string, session: Session, value: Buffer): Promise<void> {
    const known = this.seen.get(session);
    const [own, seen] = [decode(value), known?.id === id ? known : undefined];
    try {
      const written = await this.write(id, own, seen);
      // The session object of a request has an `id`, and can be saved again.
      if (written && (seen || session.id === id)) this.seen.set(session, written);
      if (written) return;
      // The requests of one page would otherwise conflict again, until each has won once.
      const waiting = this.kv.within({ timeoutMs: this.kv.timeoutMs });
      await inTurn(waiting, `${this.keysOf(id)[0]}`, () => this.writeMerged(own, seen!));
      this.seen.set(session, { ...seen!, value });
    } catch (error) {
      // A full store still accepts a deletion, so that users can log out.
      if (!isFull(error) || !isLogout(own)) throw error;
      await this.destroy(id);
    }
  }

  /** Writes nothing if the session has ended. */
  private async writeMerged(own: Session, { id, value }: Seen): Promise<void> {
    for (let found; (found = await this.read(id));) {
      const merged = merge(decode(value), own, decode(found.value), this.options.userField);
      if (await this.write(id, merged, found)) return;
    }
  }

  /** Returns undefined if the session has changed or ended since it was `seen`. */
  private async write(id: string, session: Session, seen?: Seen): Promise<Seen | undefined> {
    const [key, life, data] = this.keysOf(id);
    const [value, user, ttlMs] = [encode(session), this.userOf(session), this.ttl(session.cookie)];
    const login = () => {
      if (user === (seen?.user ?? ""))
        return user ? [life, data].map((key) => ({ touch: { key, ttlMs } })) : [];
      if (!user) return [life, data].map((key) => ({ delete: { key } }));
      const indexEntries = entriesOf(this.options.sessionStore, publicId(id), user);
      return [
        {
          put: { key: life, value: toJson({ user, idle_ms: Number(ttlMs) }), ttlMs, indexEntries },
        },
        { put: { key: data, value: toJson({}), ttlMs } },
      ];
    };
    // With `resave`, each request saves. A touch keeps the revision, so they do not conflict.
    const isSame = seen?.user === user && contentOf(decode(seen.value)) === contentOf(session);
    const save = isSame
      ? { touch: { key, ttlMs } }
      : { put: { key, value, ttlMs, metadata: utf8(user) } };
    const { succeeded, revision } = await this.kv.txn({
      checks: [
        ...(seen ? [{ key, revision: seen.revision }] : []),
        ...(seen?.user ? [{ key: life, exists: true }] : []),
      ],
      operations: [save, ...login()],
    });
    if (!succeeded) return undefined;
    return isSame ? seen : { id, value, revision, user };
  }

  private userOf(session: Session): string {
    const { userField } = this.options;
    const user = userField ? fieldAt(session, userField) : null;
    if (typeof user === "string" || Number.isSafeInteger(user)) return `${user}`;
    if (user == null || user === false) return "";
    throw wrongType(`text or an integer in the userField "${userField}" of the session`, user);
  }

  /**
   * Each response restarts the cookie with `originalMaxAge`. `maxAge` is the time that is left
   * before this, which can be much shorter when a view calls `save`.
   */
  private ttl(cookie: Cookie | undefined): bigint {
    const age = cookie?.originalMaxAge;
    return positive(typeof age === "number" ? Math.max(1, Math.ceil(age)) : this.options.ttlMs);
  }
}

/** The ID in the SessionStore, which is no secret. */
const publicId = (id: string) => sha256(id).toString("base64url").slice(0, 16);

/** Applications expect plain JSON, as with other stores. `toJson` would refuse a Date. */
function encode(session: Session): Buffer {
  return Buffer.from(JSON.stringify(session));
}

function decode(value: Buffer): Session {
  return JSON.parse(value.toString());
}

/** The session without the time of its cookie, which `get` takes from the expiry of the record. */
function contentOf({ cookie, ...fields }: Session): string {
  return JSON.stringify([{ ...cookie, expires: !!cookie?.expires }, fields]);
}

function isFull(error: unknown): boolean {
  return hasReason(error, "QUOTA_EXCEEDED");
}

/** To log out, passport saves the session without its user, and then an empty session. */
function isLogout(session: Session): boolean {
  return session.passport ? session.passport.user === undefined : Object.keys(session).length === 1;
}

/** Calls back outside the promise, so an exception of the callback is no rejection. */
function answer(result: Promise<Session | void>, done: Callback = warnOfError): void {
  result.then(
    (session) => process.nextTick(done, null, session),
    (error) => process.nextTick(done, error),
  );
}

function warnOfError(error: unknown): void {
  if (error) process.emitWarning(`a session was not changed: ${error}`);
}
