// A store for express-session, with the keys of an Expiring. A session lasts as long as its cookie.
//
// express-session saves whole sessions. To keep a slow request from undoing a logout, the store
// remembers what each request has loaded, and saves only if the record is still the same. Otherwise
// it merges the changes (session-merge.ts). It saves before the headers are sent, so that a request
// which may not store its session sets no cookie either (held-response.ts).
// successors.ts lets a logout end the IDs that have just replaced its own. A request that arrives
// with an ended ID is a new visitor.
//
// With `userField`, a login also has the records of a SessionStore, without data or a token. The
// metadata of its own record then names the user, and the login ends when those are deleted.
import type { ServerResponse } from "node:http";
import { isDeepStrictEqual } from "node:util";
import { expecting, type OptionsOf, options } from "../../base/arguments.js";
import { positive, wrongType } from "../../base/arguments.js";
import { checkClient, type Kvorum } from "../../calls/client.js";
import { below, checkName, sha256, toJson, utf8 } from "../../base/encoding.js";
import { hasReason } from "../../base/errors.js";
import { Check_Comparison } from "../../generated/kvorumpb/v1/command.js";
import { guardResponse, holdResponse } from "./held-response.js";
import { entriesOf } from "../../patterns/sessions.js";
import { inTurn } from "../../patterns/shared/turns.js";
import { changesOf, type Fields, ID_MEMBERS, LoginFields, valueAt } from "./session-merge.js";
import { Successors } from "./successors.js";

type Cookie = { originalMaxAge?: number | false | null; expires?: Date | string | false | null };
type Session = { cookie: Cookie; passport?: { user?: unknown }; [field: string]: unknown };
type Request = {
  session?: Session;
  sessionID?: string;
  sessionStore?: object;
  res?: ServerResponse;
  /** Passport adds this method. */
  logIn?: unknown;
  user?: unknown;
};
/** A request with a cookie. */
type Visit = {
  id: string;
  /** The session of the cookie, and what it was at first. Undefined if it had ended. */
  session?: Session;
  seen?: Seen;
  regenerates?: boolean;
  /**
   * What `destroy` or `regenerate` has found. "shared" means that the `regenerate` of another
   * request has come first. "missing" includes a logout in another request.
   */
  destroyed?: "ended" | "shared" | "missing" | "spared";
  /** Its deletion. Many programs do not wait for `destroy`. */
  ending?: Promise<void>;
  /** The save that the end of the response has begun. */
  saving?: Promise<boolean>;
};
type Generate = (request: Request) => void;
type Callback = (error: unknown, session?: Session) => void;
/** A session as a request has seen it. `user` is empty if it has no records in the SessionStore. */
type Seen = { id: string; value: Buffer; revision: bigint; user: string };

const NEEDS_USER_FIELD =
  "the sessions of Express need the field that holds the user, or a slow request could pass a right " +
  'to the next user: write expressStore(session, kv, { userField: "userId" }) with the name of your ' +
  "field. If nobody logs in, pass userField: false. If only Passport logs users in, call " +
  "app.use(passport.initialize()) directly after the middleware of the sessions";
const USUAL_USER_FIELDS = ["user", "user_id", "userId", "username"];

const STORE = options({
  /** The beginning of the keys is `expiring:NAME:`. The default is "sessions". */
  name: checkName,
  /** How long an unused session lasts if its cookie has no `maxAge`. The default is one day. */
  ttlMs: positive,
  /**
   * The field that holds the user, as an ID or an object with an ID, or false if nobody logs in.
   * Only Passport needs no option. A name also lets `destroyAll` end the logins.
   */
  userField: expecting<string | false>(
    "the name of a field, or false",
    (name) => name === false || (typeof name === "string" && name),
  ),
  /** All further fields that give rights. */
  loginFields: expecting<readonly string[]>(
    "an array with the names of fields",
    (names) => Array.isArray(names) && names.every((name) => typeof name === "string"),
  ),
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
  let generate: Generate | undefined;
  const generateAndFollow = (request: Request) => {
    const visit = sessions.follow(request, generateAndFollow);
    generate!(request);
    if (visit) sessions.replacing.set(request.session!, visit);
  };
  // express-session gives each store this function, which begins a session with a new ID.
  const store = Object.defineProperty(new Base(), "generate", {
    get: () => generate && generateAndFollow,
    set: (given: Generate) => (generate = given),
    configurable: true,
  });
  return Object.assign(store, {
    createSession(request: Request, stored: Session): Session {
      const seen = sessions.seen.get(stored);
      const session = Base.prototype.createSession.call(this, request, stored);
      if (seen) sessions.seen.set(session, seen);
      sessions.follow(request, generateAndFollow);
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
  private readonly saving = new WeakMap<Session, Promise<boolean>>();
  /** The save of a response that is being released. express-session gets it, and saves no more. */
  private readonly lastSave = new WeakMap<Session, Promise<boolean>>();
  private readonly visits = new WeakMap<Request, Visit | undefined>();
  /** New sessions that replace a cookie, until they are saved with a user. */
  readonly replacing = new WeakMap<Session, Visit>();
  private readonly successors: Successors;
  private readonly options: {
    name: string;
    ttlMs: number;
    userField: string;
    sessionStore: string;
  };
  private readonly logins: LoginFields;
  /** The application has not given `userField`. */
  private readonly needsPassport: boolean;

  constructor(
    private readonly kv: Kvorum,
    given: ExpressStoreOptions,
  ) {
    const { name = "sessions", ttlMs = 86_400_000, userField, sessionStore = "session" } = given;
    this.options = { name, ttlMs, userField: userField || "", sessionStore };
    this.logins = new LoginFields(given.loginFields, userField ?? "passport.user");
    this.needsPassport = userField === undefined;
    this.successors = new Successors(kv, name);
    if (userField) for (const one of [name, sessionStore]) kv.checkPattern(one);
  }

  /** Holds the response of a request that has a cookie. Only the first call has an effect. */
  follow(request: Request, generate: Generate): Visit | undefined {
    if (this.visits.has(request)) return this.visits.get(request);
    const { sessionID: id, session, res: response } = request;
    const visit: Visit | undefined =
      id && response ? { id, session, seen: session && this.seen.get(session) } : undefined;
    this.visits.set(request, visit);
    if (visit) this.hold(request, visit, generate);
    // express-session reports the error of a save only after it has sent the status 200.
    if (response && (this.needsPassport || this.options.userField))
      guardResponse(response, () => this.refusalOf(request));
    return visit;
  }

  private refusalOf(request: Request): string | undefined {
    const { session } = request;
    if (!session) return undefined;
    const problem = this.lacksUserField(session) ? NEEDS_USER_FIELD : this.problemOfUser(session);
    // express-session then neither saves the session nor sets its cookie.
    if (problem) request.sessionID = undefined;
    return problem;
  }

  /** Why the changes of a request cannot be stored with the value in its `userField`. */
  private problemOfUser(session: Session): string | undefined {
    const { userField } = this.options;
    if (!userField || isUserId(valueAt(session, userField) ?? "")) return undefined;
    try {
      // A value such as an ObjectId becomes text only when it is encoded.
      if (hasChanges(this.seen.get(session), session)) this.userOf(decode(encode(session)));
    } catch (error) {
      return (error as Error).message;
    }
  }

  /** A request that stores nothing passes, because it may not have reached Passport's middleware. */
  private lacksUserField(session: Session): boolean {
    const request = session.req as Request | undefined;
    if (!this.needsPassport || !request || session.passport) return false;
    // With `session: false`, Passport only checks the credentials, and the program stores the user.
    const hasOwnLogin = !!request.user && USUAL_USER_FIELDS.some((name) => session[name]);
    return (hasOwnLogin || !request.logIn) && hasChanges(this.seen.get(session), session);
  }

  private hold(request: Request, visit: Visit, generate: Generate): void {
    const store: any = request.sessionStore;
    // The store cannot tell who calls `destroy`, so this request gets its own method.
    request.sessionStore = Object.assign(Object.create(store), {
      regenerate(...given: unknown[]) {
        visit.regenerates = true;
        store.regenerate.apply(this, given);
      },
      destroy: (id: string, done?: Callback) => {
        if (id !== visit.id) {
          // A request with an ended cookie has got another ID, but its logout concerns the cookie.
          if (!visit.seen && id === request.sessionID) visit.destroyed ??= "missing";
          return store.destroy(id, done);
        }
        // Unlike `regenerate`, `destroy` has removed the session from the request.
        visit.ending = this.end(visit, !request.session && this.hadUser(visit));
        answer(visit.ending, done);
      },
    });
    holdResponse(request.res!, async (release) => {
      const ended = request.session;
      // After an error, the cookie may be that of a login, so it stays too.
      const maySetCookie = await this.finish(request, visit, generate).catch(warnOfError);
      await Promise.allSettled([visit.ending]); // It may have begun after the end of the response.
      const { session, sessionID } = request;
      // Without an ID, express-session neither saves the session nor sets its cookie.
      if (!maySetCookie) request.sessionID = undefined;
      // Only now, because the application may save again while the response is held.
      if (session && session === ended && visit.saving) this.lastSave.set(session, visit.saving);
      release();
      request.sessionID = sessionID;
      if (session) this.lastSave.delete(session);
    });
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
    if (this.lacksUserField(session)) throw new TypeError(NEEDS_USER_FIELD);
    await (this.lastSave.get(session) ?? this.saveInOrder(id, session));
  }

  /** Returns false if the session has ended, or if another request has changed its login. */
  private async saveInOrder(id: string, session: Session): Promise<boolean> {
    const [value, earlier] = [encode(session), this.saving.get(session)];
    const save = () => this.save(id, session, value);
    // The earlier save of this request would otherwise look like the change of another one.
    const saving = earlier ? earlier.then(save, save) : save();
    if (this.seen.has(session) || session.id === id) this.saving.set(session, saving);
    try {
      return await saving;
    } finally {
      if (this.saving.get(session) === saving) this.saving.delete(session);
    }
  }

  /** Restarts the time of a session. It never restores a session, and never changes its fields. */
  async touch(id: string, session: Session): Promise<void> {
    const [{ cookie }, saving, last] = [
      session,
      this.saving.get(session),
      this.lastSave.get(session),
    ];
    // The response waits for the touch, so the next request finds what this one has saved.
    if (saving) await Promise.allSettled([saving]);
    if (last) return void (await last);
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

  /** Ends the session of a cookie. Unless it is a logout, a missed login is left to `finish`. */
  private async end(visit: Visit, isLogout: boolean): Promise<void> {
    const keys = this.keysOf(visit.id);
    const operations = keys.map((key) => ({ delete: { key } }));
    // The request may have saved the session, and need not have waited for that.
    await Promise.allSettled([visit.session && this.saving.get(visit.session)]);
    const last = visit.session && this.seen.get(visit.session);
    const mayMove = !!(visit.regenerates && last && this.logins.hasUser(decode(last.value)));
    // Only a session that still exists may be announced, so such a request reads it again.
    let found = mayMove ? await this.read(visit.id) : last;
    for (; found; found = await this.read(visit.id)) {
      const stored = decode(found.value);
      const isOvertaken = !this.logins.keepsUser(decode(last!.value), stored);
      if (isOvertaken && !isLogout && this.logins.hasUser(stored)) {
        visit.destroyed ??= "spared";
        return;
      }
      if (mayMove && !isOvertaken) await this.successors.announce(visit.id).catch(ignoreFullStore);
      const checks = [{ key: keys[0], revision: found.revision }];
      if ((await this.kv.txn({ checks, operations })).succeeded) {
        visit.destroyed ??= isOvertaken ? "missing" : "ended";
        return;
      }
    }
    const isShared = mayMove && (await this.successors.isAnnounced(visit.id));
    visit.destroyed ??= isShared ? "shared" : "missing";
  }

  /** Saves the session before the headers are sent. Returns whether they may set the cookie. */
  private async finish(request: Request, visit: Visit, generate: Generate): Promise<boolean> {
    const { session, sessionID: id } = request;
    const hasUser = !!session && this.logins.hasUser(session);
    if (session && id && (id === visit.id || hasUser)) {
      visit.saving = this.saveInOrder(id, session);
      // express-session reports an error when it asks for the result.
      if (await visit.saving.catch(() => true)) return true;
      if (this.logins.logsIn(decode(this.seen.get(session)!.value), session)) {
        generate(request); // Others may know the ID that has ended.
        Object.assign(request.session!, session);
        return true;
      }
      if (!hasUser && this.hadUser(visit)) await this.endSuccessors(visit.id);
      return false;
    }
    await Promise.allSettled([visit.ending]);
    if (!visit.destroyed) return true;
    if (this.hadUser(visit)) {
      if (visit.destroyed === "spared") await this.destroy(visit.id); // A logout always applies.
      await this.endSuccessors(visit.id);
      return true;
    }
    if (visit.destroyed !== "spared") {
      if (
        session &&
        id &&
        Object.keys(fieldsOf(session)).length &&
        !hasChanges(visit.seen, session)
      )
        return (await this.saveCopy(visit, id, session)) || visit.destroyed === "ended";
      await this.endSuccessors(visit.id);
    }
    // The browser may have the cookie of a login, which only a request that stores something replaces.
    return visit.destroyed === "ended" || (!!session && hasChanges(visit.seen, session));
  }

  /**
   * Saves the fields of a visitor under a new ID. After a double click, the browser only gets the
   * second response. Returns false if its cookie would replace anything but the same copy.
   */
  private async saveCopy(visit: Visit, id: string, session: Session): Promise<boolean> {
    visit.saving = this.saveInOrder(id, session);
    try {
      await visit.saving;
      const first = await this.successors.firstCopy(visit.id, id);
      if (first === id) return true;
      const other = first && (await this.read(first));
      const own = decode(encode(session));
      return !!other && isDeepStrictEqual(fieldsOf(decode(other.value)), fieldsOf(own));
    } catch (error) {
      warnOfError(error);
      return false;
    }
  }

  /** The user or visitor of this ID has left: ends the IDs that have replaced it, and allows no further one. */
  private async endSuccessors(id: string): Promise<void> {
    const added = await this.successors.add(id, false).catch(ignoreFullStore);
    await Promise.all(added?.earlier.map((one) => this.destroy(one)) ?? []);
  }

  private hadUser({ seen }: Visit): boolean {
    return !!seen && this.logins.hasUser(decode(seen.value));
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
  private async save(id: string, session: Session, value: Buffer): Promise<boolean> {
    const known = this.seen.get(session);
    const [own, seen] = [decode(value), known?.id === id ? known : undefined];
    try {
      const written = await this.write(id, own, seen);
      // A logout that finds the ID must find its session too, so the session is written first.
      const isValid = await this.noteSuccessor(id, session, own);
      // The session object of a request has an `id`, and can be saved again.
      if (written && (seen || session.id === id)) this.seen.set(session, written);
      if (!isValid) await this.destroy(id);
      if (written) return isValid;
      // The requests of one page would otherwise conflict again, until each has won once.
      const waiting = this.kv.within({ timeoutMs: this.kv.timeoutMs });
      const key = `${this.keysOf(id)[0]}`;
      if (!(await inTurn(waiting, key, () => this.writeMerged(own, seen!)))) return false;
      this.seen.set(session, { ...seen!, value });
    } catch (error) {
      if (!isFull(error)) throw error;
      // A full store must not fail the pages that only read, and still accepts a deletion.
      if (seen && isDeepStrictEqual(fieldsOf(decode(seen.value)), fieldsOf(own))) return true;
      if (!isLogout(own)) throw error;
      await this.destroy(id);
    }
    return true;
  }

  /**
   * Notes what has replaced the ID of the cookie. Returns false if the new session only continues
   * a login that another request has ended.
   */
  private async noteSuccessor(id: string, session: Session, own: Session): Promise<boolean> {
    const visit = this.replacing.get(session);
    if (!visit || !this.logins.hasUser(own)) return true;
    this.replacing.delete(session);
    if (!visit.seen || id === visit.id) return true;
    if (!this.logins.keepsUser(decode(visit.seen.value), own)) {
      // A spared ID still has a session, which may get further IDs.
      if (visit.destroyed !== "spared") await this.endSuccessors(visit.id);
      return true;
    }
    if (visit.destroyed === "missing" || visit.destroyed === "spared") return false;
    const { earlier, hasLeft } = await this.successors.add(visit.id, id);
    if (hasLeft) return false;
    if (visit.destroyed !== "shared" || !earlier.length) return true;
    return (await Promise.all(earlier.map((one) => this.read(one)))).some(Boolean);
  }

  /** Returns false if the rule lets the request store nothing. */
  private async writeMerged(own: Session, { id, value }: Seen): Promise<boolean> {
    const seen = decode(value);
    // Each request moves the expiry of the cookie, which is no change.
    const settings = (one: Session) => ({ ...one.cookie, expires: null });
    const hasOwnCookie = !isDeepStrictEqual(settings(seen), settings(own));
    for (let found; (found = await this.read(id));) {
      const stored = decode(found.value);
      const fields = this.logins.merge(fieldsOf(seen), fieldsOf(own), fieldsOf(stored));
      if (!fields) break;
      const { cookie } = hasOwnCookie ? own : stored;
      if (await this.write(id, { cookie, ...fields }, found)) return true;
    }
    return false;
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
    // After a check for equality, it would overtake all waiting writes, like the renewal of a lock.
    const unchanged = ({ revision }: Seen) =>
      isSame && !user
        ? { key, revision: revision + 1n, comparison: Check_Comparison.LESS }
        : { key, revision };
    const { succeeded, revision, results } = await this.kv.txn({
      checks: [
        ...(seen ? [unchanged(seen)] : []),
        ...(seen?.user ? [{ key: life, exists: true }] : []),
      ],
      operations: [save, ...login()],
    });
    if (!succeeded || (isSame && !results[0].touch!.touched)) return undefined;
    return isSame ? seen : { id, value, revision, user };
  }

  private userOf(session: Session): string {
    const { userField } = this.options;
    const user = userField ? valueAt(session, userField) : undefined;
    if (isUserId(user)) return `${user}`;
    if (user === undefined) return "";
    throw wrongType(
      `text or an integer in the userField "${userField}" of the session, or an object with one of ` +
        `the members ${ID_MEMBERS.join(", ")} (name any other one as in "${userField}.email")`,
      user,
    );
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

const isUserId = (user: unknown) => typeof user === "string" || Number.isSafeInteger(user);

/** The ID in the SessionStore, which is no secret. */
const publicId = (id: string) => sha256(id).toString("base64url").slice(0, 16);

/** Applications expect plain JSON, as with other stores. `toJson` would refuse a Date. */
function encode(session: Session): Buffer {
  return Buffer.from(JSON.stringify(session));
}

function decode(value: Buffer): Session {
  return JSON.parse(value.toString());
}

function fieldsOf({ cookie: _, ...fields }: Session): Fields {
  return fields;
}

/** The session without the time of its cookie, which `get` takes from the expiry of the record. */
function contentOf({ cookie, ...fields }: Session): string {
  return JSON.stringify([{ ...cookie, expires: !!cookie?.expires }, fields]);
}

function hasChanges(seen: Seen | undefined, session: Session): boolean {
  const changed = changesOf(seen ? decode(seen.value) : {}, fieldsOf(decode(encode(session))));
  return Object.keys(changed).length > 0;
}

function ignoreFullStore(error: unknown): undefined {
  if (!isFull(error)) throw error;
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
