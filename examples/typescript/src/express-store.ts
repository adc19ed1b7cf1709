// A store for express-session, with the keys of an Expiring. A session lasts as long as its cookie.
import { positive } from "./arguments.js";
import type { Kvorum } from "./client.js";
import { KvorumError } from "./connection.js";
import { below, checkName } from "./encoding.js";
import { checkArguments } from "./signatures.js";

type Cookie = { originalMaxAge?: number | false | null; expires?: Date | string | false | null };
type Session = { cookie: Cookie; passport?: { user?: unknown } };
type Callback = (error: unknown, session?: Session) => void;

export type ExpressStoreOptions = {
  /** The beginning of the keys is `expiring:NAME:`. The default is "sessions". */
  name?: string;
  /** How long an unused session lasts if its cookie has no `maxAge`. The default is one day. */
  ttlMs?: number;
};

/**
 * Returns a store for the option `store` of express-session. `library` is the default export of
 * express-session, so this package does not depend on it.
 */
export function expressStore<Store extends object>(
  library: { Store: abstract new () => Store },
  kv: Kvorum,
  options: ExpressStoreOptions = {},
): Store {
  [, , options = {}] = checkArguments("expressStore", arguments);
  const Base = library.Store as new () => Store;
  const { name = "sessions", ttlMs = 86_400_000 } = options;
  const sessions = new Sessions(kv, `expiring:${checkName(name)}:`, positive(ttlMs));
  return Object.assign(new Base(), {
    get: (id: string, done: Callback) => answer(sessions.get(id), done),
    set: (id: string, session: Session, done?: Callback) => answer(sessions.set(id, session), done),
    touch: (id: string, { cookie }: Session, done?: Callback) =>
      answer(sessions.touch(id, cookie), done),
    destroy: (id: string, done?: Callback) => answer(sessions.destroy(id), done),
  });
}

class Sessions {
  constructor(
    private readonly kv: Kvorum,
    private readonly prefix: string,
    private readonly defaultTtlMs: bigint,
  ) {}

  async get(id: string): Promise<Session | undefined> {
    const record = await this.kv.get(below(this.prefix, id));
    if (!record) return undefined;
    const session = decode(record.value);
    // `touch` only moves the expiry of the record, so the time in the stored cookie is outdated.
    if (session.cookie?.expires && record.expireTimeMs) {
      session.cookie.expires = new Date(Number(record.expireTimeMs)).toISOString();
    }
    return session;
  }

  async set(id: string, session: Session): Promise<void> {
    const [key, value] = [below(this.prefix, id), encode(session)];
    try {
      await this.kv.txn({ operations: [{ put: { key, value, ttlMs: this.ttl(session.cookie) } }] });
    } catch (error) {
      // A full store still accepts a deletion, so that users can log out.
      if (!isFull(error) || !isLogout(session)) throw error;
      await this.destroy(id);
    }
  }

  /** Restarts the time of a session. It never restores a session, and never changes its fields. */
  async touch(id: string, cookie: Cookie): Promise<void> {
    const [key, ttlMs] = [below(this.prefix, id), this.ttl(cookie)];
    try {
      for (;;) {
        const record = await this.touchAndGet(key, ttlMs);
        const stored = record && decode(record.value);
        if (!stored || this.ttl(stored.cookie) === ttlMs) return;
        // express-session does not call `set` if a view has changed only `cookie.maxAge`.
        const put = { key, value: encode({ ...stored, cookie }), ttlMs };
        const checks = [{ key, revision: record.revision }];
        if ((await this.kv.txn({ checks, operations: [{ put }] })).succeeded) return;
      }
    } catch (error) {
      if (!isFull(error)) throw error; // A full store must not fail the pages that only read.
    }
  }

  async destroy(id: string): Promise<void> {
    await this.kv.delete(below(this.prefix, id).toString());
  }

  private async touchAndGet(key: Buffer, ttlMs: bigint) {
    const touch = { touch: { key, ttlMs } };
    // With partitions, there is no stream, so a second call would be a second RPC.
    if (this.kv.isPartitioned) {
      return (await this.kv.txn({ operations: [touch, { get: { key } }] })).results[1].get!.record;
    }
    // A write that returns a record could not use the stream. The order of the two calls does not
    // matter, because the put of the cookie checks the revision.
    return (await Promise.all([this.kv.txn({ operations: [touch] }), this.kv.get(key)]))[1];
  }

  /**
   * Each response restarts the cookie with `originalMaxAge`. `maxAge` is the time that is left
   * before this, which can be much shorter when a view calls `save`.
   */
  private ttl(cookie: Cookie | undefined): bigint {
    const age = cookie?.originalMaxAge;
    return typeof age === "number" ? positive(Math.max(1, Math.ceil(age))) : this.defaultTtlMs;
  }
}

/** Applications expect plain JSON, as with other stores. `toJson` would refuse a Date. */
function encode(session: Session): Buffer {
  return Buffer.from(JSON.stringify(session));
}

function decode(value: Buffer): Session {
  return JSON.parse(value.toString());
}

function isFull(error: unknown): boolean {
  return error instanceof KvorumError && error.reason === "QUOTA_EXCEEDED";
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
  if (error) process.emitWarning(`a session was not changed: ${error}`, "KvorumWarning");
}
