// Replaces each argument and each option of every exported call by many values, one at a time.
// Prints what happened as JSON. The arguments are the module of the package and a target.
import { pathToFileURL } from "node:url";

const K = await import(pathToFileURL(process.argv[2]));
const target = process.argv[3];
const kv = await K.Kvorum.connect({ target });

const VALUES = {
  undefined: () => undefined,
  null: () => null,
  true: () => true,
  false: () => false,
  0: () => 0,
  7: () => 7,
  "-1": () => -1,
  0.5: () => 0.5,
  NaN: () => NaN,
  Infinity: () => Infinity,
  "7n": () => 7n,
  '""': () => "",
  '"100000"': () => "100000",
  '"word"': () => "word",
  "[]": () => [],
  "[7]": () => [7],
  "{}": () => ({}),
  "{ odd: 1 }": () => ({ odd: 1 }),
  "no prototype": () => Object.create(null),
  function: () => () => ({}),
  Symbol: () => Symbol(),
  Buffer: () => Buffer.from("a"),
  Date: () => new Date(1e6),
  Map: () => new Map(),
  Promise: () => Promise.resolve(1),
};

const TTL = { ttlMs: 100_000 };
const LIMITS = { timeoutMs: 60_000, signal: undefined };
const EXPIRY = { ...TTL, keepTtl: false };
const PAGING = { limit: 5, cursor: "", reverse: false };
const INDEXES = { email: { fields: ["email"], unique: true } };
const LIMIT = { limit: 1000, windowMs: 1000, algorithm: "gcra", burst: 1000 };
const CONNECTION = {
  target,
  addresses: undefined,
  namespace: undefined,
  tls: undefined,
  serverName: undefined,
  token: undefined,
  tokenFile: undefined,
  timeoutMs: 60_000,
  circuitBreaker: false,
};
const key = Buffer.from("a");

const cache = new K.Cache(kv, "cache", TTL);
const users = await K.Collection.open(kv, "user", INDEXES);
const counter = new K.Counter(kv, "counter");
const codes = new K.Expiring(kv, "code", TTL);
const limiter = new K.RateLimiter(kv, "limit", LIMIT);
const sessions = new K.SessionStore(kv, TTL);
const stream = new K.Stream(kv, "stream");
const token = await sessions.create("bob");
await K.setFlag(kv, "read", { where: { country: ["NL"] } });
const flag = await K.readFlag(kv, "read");
let misses = 0;

const method =
  (object, name) =>
  (...given) =>
    object[name](...given);
const using =
  (kind, use) =>
  (...given) =>
    use(new kind(...given));
const closing =
  (open) =>
  async (...given) =>
    (await open(...given)).close();

/** For each call: its function, and valid arguments by their names. */
const CALLS = {
  "Kvorum.connect": [closing(K.Kvorum.connect), { options: { target } }],
  "Kvorum.open": [closing(K.Kvorum.open), { options: CONNECTION }],
  "Kvorum.ping": [method(kv, "ping"), {}],
  "Kvorum.ready": [method(kv, "ready"), {}],
  "Kvorum.close": [(...given) => K.Kvorum.open({ target }).close(...given), {}],
  "Kvorum.get": [method(kv, "get"), { key: "a", options: { type: "json" } }],
  "Kvorum.getJson": [method(kv, "getJson"), { key: "a" }],
  "Kvorum.put": [
    method(kv, "put"),
    {
      key: "a",
      value: 1,
      options: { ...EXPIRY, ...LIMITS, type: "json", ifAbsent: false },
    },
  ],
  "Kvorum.putJson": [method(kv, "putJson"), { key: "a", value: 1, options: EXPIRY }],
  "Kvorum.delete": [method(kv, "delete"), { key: "a", options: { ifRevision: 0n } }],
  "Kvorum.touch": [method(kv, "touch"), { key: "a", ttlMs: 100_000 }],
  "Kvorum.ttl": [method(kv, "ttl"), { key: "a" }],
  "Kvorum.deletePrefix": [method(kv, "deletePrefix"), { prefix: "gone" }],
  "Kvorum.list": [method(kv, "list"), { options: { prefix: "a", ...PAGING } }],
  "Kvorum.list of bytes": [
    method(kv, "list"),
    { options: { prefix: key, pageSize: 5, keysOnly: true, revision: 0n } },
  ],
  "Kvorum.scan": [
    (...given) => kv.scan(...given).next(),
    { options: { prefix: "a", reverse: false } },
  ],
  "Kvorum.txn": [
    method(kv, "txn"),
    {
      transaction: { checks: [], operations: [{ get: { key } }] },
      options: { useHeadroom: false },
    },
  ],
  "Kvorum.txn with a put": [
    (put) => kv.txn({ operations: [{ put }] }),
    { put: { key, value: Buffer.from("1"), ttlMs: 0n } },
  ],
  "Kvorum.getAndDelete": [method(kv, "getAndDelete"), { key: "a", options: LIMITS }],
  "Kvorum.transaction": [method(kv, "transaction"), { body: () => 1, options: { attempts: 1 } }],
  "Atomic.check": [
    (...given) => kv.atomic().check(...given),
    { key: "a", options: { revision: 0n } },
  ],
  "Atomic.add": [
    (...given) => kv.atomic().add(...given),
    { key: "a", amount: 1, options: { min: 0, ...TTL } },
  ],
  "Collection.putTo": [
    method(users, "putTo"),
    { change: Object.freeze({ include() {} }), id: "a", record: {}, options: EXPIRY },
  ],
  "Collection.update": [
    method(users, "update"),
    { id: "absent", change: (old) => old, options: LIMITS },
  ],
  "Collection.getMany": [method(users, "getMany"), { ids: ["a"], options: LIMITS }],
  "Collection.count": [method(users, "count"), { name: "email", wanted: "a", options: LIMITS }],
  "Kvorum.checkPattern": [
    method(kv, "checkPattern"),
    { name: "a", options: { allowEviction: true } },
  ],
  batchGet: [K.batchGet, { kv, keys: ["a"], options: { atomic: true } }],
  batchPut: [K.batchPut, { kv, items: [["a", 1]], options: { ...EXPIRY, atomic: true } }],
  batchDelete: [K.batchDelete, { kv, keys: ["a"], options: { atomic: true } }],
  Cache: [
    using(K.Cache, (one) => one.set("a", 1)),
    { kv, name: "a", options: { ttlMs: 5, maxTtlMs: 1e6 } },
  ],
  "Cache.get": [method(cache, "get"), { id: "a" }],
  "Cache.getOrCompute": [
    async (...given) => (await cache.delete("a"), cache.getOrCompute(...given)),
    { id: "a", tags: ["t"], compute: () => ++misses },
  ],
  "Cache.set": [method(cache, "set"), { id: "a", value: 1, tags: ["t"], options: TTL }],
  "Cache.delete": [method(cache, "delete"), { id: "a" }],
  "Cache.invalidate": [method(cache, "invalidate"), { tag: "a", tags: "b" }],
  "Collection.open": [
    // Later calls put keys with the same names, which the client would refuse as records.
    (...given) => K.Collection.open(...given).finally(() => kv.indexedKeys.names.clear()),
    { kv, name: "user", indexes: INDEXES },
  ],
  "Collection.put": [
    method(users, "put"),
    { id: "a", record: {}, revision: 0n, options: EXPIRY },
  ],
  "Collection.get": [method(users, "get"), { id: "a" }],
  "Collection.delete": [method(users, "delete"), { id: "a" }],
  "Collection.getBy": [method(users, "getBy"), { name: "email", value: "a" }],
  "Collection.findBy": [method(users, "findBy"), { name: "email", value: "a", options: PAGING }],
  "Collection.find": [method(users, "find"), { name: "email", wanted: "a", options: PAGING }],
  "Collection.list": [method(users, "list"), { options: PAGING }],
  range: [K.range, { bounds: { start: "a", end: "b" } }],
  Counter: [using(K.Counter, (one) => one.add()), { kv, name: "a", options: { of: "a", ...TTL } }],
  "Counter.add": [method(counter, "add"), { amount: 1n, options: { min: 0n, max: undefined } }],
  "Counter.addNumber": [
    method(counter, "addNumber"),
    { amount: 1, options: { min: 0, max: undefined } },
  ],
  "Counter.get": [method(counter, "get"), {}],
  "Counter.getNumber": [method(counter, "getNumber"), {}],
  Expiring: [using(K.Expiring, (one) => one.put("a", 1)), { kv, name: "a", options: TTL }],
  "Expiring.put": [method(codes, "put"), { id: "a", value: 1 }],
  "Expiring.get": [method(codes, "get"), { id: "a" }],
  "Expiring.delete": [method(codes, "delete"), { id: "a" }],
  "Expiring.touch": [method(codes, "touch"), { id: "a" }],
  readFlag: [K.readFlag, { kv, name: "a", set: "other" }],
  setFlag: [
    K.setFlag,
    {
      kv,
      name: "a",
      rules: { enabled: true, percentage: 5, salt: "a", users: [], description: "" },
      set: "flag",
    },
  ],
  deleteFlag: [K.deleteFlag, { kv, name: "a", set: "flag" }],
  evaluate: [K.evaluate, { flag: Object.freeze(flag), userId: "ann", attributes: {} }],
  page: [K.page, { kv, prefix: "a", options: { cursor: "", size: 5 } }],
  RateLimiter: [using(K.RateLimiter, (one) => one.check("a")), { kv, name: "a", options: LIMIT }],
  "RateLimiter.check": [method(limiter, "check"), { identifier: "a", cost: 1 }],
  "RateLimiter.peek": [method(limiter, "peek"), { identifier: "a" }],
  "RateLimiter.reset": [method(limiter, "reset"), { identifier: "a" }],
  SessionStore: [
    using(K.SessionStore, (one) => one.create("a")),
    { kv, options: { ...TTL, lifetimeMs: 1e6 }, name: "a" },
  ],
  "SessionStore.create": [method(sessions, "create"), { user: "ann", data: {} }],
  "SessionStore.refresh": [method(sessions, "refresh"), { token }],
  "SessionStore.update": [method(sessions, "update"), { token, change: () => ({}) }],
  "SessionStore.destroy": [method(sessions, "destroy"), { token: "a" }],
  "SessionStore.ofUser": [method(sessions, "ofUser"), { user: "ann", cursor: "" }],
  "SessionStore.destroyOne": [method(sessions, "destroyOne"), { user: "ann", id: "a" }],
  "SessionStore.destroyAll": [
    method(sessions, "destroyAll"),
    { user: "ann", options: { keep: token } },
  ],
  "Stream.create": [method(stream, "create"), { options: LIMITS }],
  "Stream.info": [method(stream, "info"), { options: LIMITS }],
  "Stream.read": [
    method(stream, "read"),
    { options: { after: null, fromEnd: true, mustExist: true, signal: undefined } },
  ],
  serverSentEvents: [
    K.serverSentEvents,
    { stream, lastEventId: "", options: { mustExist: true, heartbeatMs: 5, signal: undefined } },
  ],
  expressStore: [
    K.expressStore,
    { library: Object.freeze({ Store: class {} }), kv, options: { name: "a", ...TTL } },
  ],
  fromJson: [K.fromJson, { data: Buffer.from("1") }],
  prefixRange: [K.prefixRange, { prefix: "a" }],
  toJson: [K.toJson, { value: 1 }],
  utf8: [K.utf8, { text: "a" }],
};

let warnings = [];
process.emitWarning = (message) => warnings.push(message);
const outcomes = [];

async function attempt(call, name, value, run) {
  warnings = [];
  const error = await (async () => run())().then(
    () => undefined,
    (error) => error,
  );
  outcomes.push({
    call,
    name,
    value,
    warnings,
    error: error?.constructor.name,
    message: error?.message,
  });
}

for (const [call, [run, valid]] of Object.entries(CALLS)) {
  const all = Object.values(valid);
  await attempt(call, "", "valid", () => run(...all));
  for (const [i, [name, argument]] of Object.entries(valid).entries()) {
    const hasFields = argument?.constructor === Object && !Object.isFrozen(argument);
    for (const [value, create] of Object.entries(VALUES)) {
      await attempt(call, name, value, () => run(...all.with(i, create())));
      for (const field of hasFields ? Object.keys(argument) : []) {
        await attempt(call, `${name}.${field}`, value, () =>
          run(...all.with(i, { ...argument, [field]: create() })),
        );
      }
    }
  }
}
console.log(JSON.stringify(outcomes));
kv.close();
