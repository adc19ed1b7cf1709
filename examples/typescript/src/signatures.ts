// The parameters of all public calls, and the one function that checks their arguments.
import { checkOptions, isIterable, positive, warn, wrongType } from "./arguments.js";
import { checkName, escapePart } from "./encoding.js";
import { Operation, Transaction } from "./generated/kvorumpb/v1/command.js";
import { ListRequest } from "./generated/kvorumpb/v1/kv.js";
import { typeOf } from "./json.js";
import {
  accepts,
  ANYTHING,
  BOOLEAN,
  BYTES,
  choice,
  coerced,
  converting,
  expecting,
  FUNCTION,
  INT64,
  INTEGER,
  isObject,
  JSON_VALUE,
  message,
  nullable,
  NUMERIC,
  OBJECT,
  optional,
  options,
  orFalsy,
  POSITIVE,
  type Rule,
  SWITCH,
  TEXT,
  text,
  texts,
  tolerant,
} from "./rules.js";

/** Returns the rule for options that can be omitted, and that have no other properties. */
const only = (fields: Record<string, Rule>) => optional(options(fields, "refused"));

/** Another public call gets this argument, and checks it. */
const PASSED_ON = ANYTHING;
const KEY = text("a key");
/** The nodes refuse an empty key, but not a range that begins with it. */
const LISTED_KEY: Rule = {
  check(key) {
    if (key === "") throw new RangeError("a key cannot be empty");
    return KEY;
  },
};
const ID = text("an ID or a name");
/** An ID that cannot be empty. */
const PART = converting(escapePart);
const NAME = converting(checkName);
const TOKEN = text("a token");
/** Web clients send these. A wrong cursor fails in the node, and a wrong token has no session. */
const CURSOR = nullable(coerced(TEXT));
const COOKIE = orFalsy(coerced(TOKEN));
const VALUE_TYPE = choice("type", ["json", "text"]);
/** Unlike a TTL, these times can have a fraction, or be text. */
const DURATION = converting((ms) => {
  NUMERIC.check(ms);
  return positive(Math.ceil(ms));
});
const EXPIRY = { ttlMs: optional(POSITIVE), keepTtl: SWITCH };
const PAGING = { limit: optional(POSITIVE), cursor: CURSOR, reverse: SWITCH };

/** The tests of a program can pass a mock, which has only some methods. */
const CLIENT = expecting(
  "a client from Kvorum.connect",
  (kv) => kv?.txn || kv?.list || (isObject(kv) && (kv.get || kv.delete)),
);
/** A program can create a pattern that it never uses. */
const LATER_CLIENT = tolerant(CLIENT, (kv) => kv == null || isObject(kv));

const PEM = orFalsy(expecting("the contents of a file as a Buffer", Buffer.isBuffer));
const TLS = tolerant(
  options({ ca: PEM, cert: PEM, key: PEM, port: orFalsy(tolerant(NUMERIC)) }, "ignored"),
);
const CONNECTION = options({
  target: orFalsy(TEXT),
  addresses: orFalsy({ ...expecting("an array", Array.isArray), each: TEXT }),
  namespace: orFalsy(coerced(TEXT)),
  tls: orFalsy({ check: (tls) => (tls === true ? undefined : TLS) }),
  serverName: orFalsy(coerced(TEXT)),
  token: orFalsy(TEXT),
  tokenFile: orFalsy(
    tolerant(
      expecting("a path", (v) => typeof v === "string" || v.href || Buffer.isBuffer(v)),
      Number.isInteger,
    ),
  ),
  timeoutMs: nullable({
    check(ms) {
      if (typeof ms !== "number") throw wrongType("a positive number", ms);
      if (!(ms > 0)) throw new TypeError(`expected a positive number, not ${ms}`);
    },
  }),
  circuitBreaker: optional(BOOLEAN),
});

export const isTimeLimit = (ms: unknown) => typeof ms === "number" && ms >= 0;
const TIME_LIMIT = nullable(tolerant(expecting("a number from 0", isTimeLimit)));

// `message` learns the type of each field from a sample. `create` gives most fields a default, but
// leaves optional fields undefined and lists empty. The samples below therefore set those fields.
const [bytes, range] = [Buffer.of(), {}];
const OPERATIONS = [
  {
    ...Object.fromEntries(Object.keys(Operation.create()).map((name) => [name, {}])),
    put: { indexEntries: [{}] },
    add: { min: 0n, max: 0n },
    list: { range },
    deleteRange: { range },
    rateLimit: { limits: [{}] },
  },
];
const TRANSACTION = message(
  Transaction.create({
    checks: [
      {
        revision: 0n,
        exists: true,
        version: 0n,
        value: bytes,
        unchangedSince: 0n,
        createdRevision: 0n,
        lease: 0n,
        range,
      },
    ],
    operations: OPERATIONS,
    otherwise: OPERATIONS,
  }),
);
const LIST_FIELDS = message(
  ListRequest.create({
    range,
    index: { value: bytes, prefix: bytes, range },
    touchedAfter: 0n,
    after: {},
  }),
).fields;
const LIST_REQUEST = options({ ...LIST_FIELDS, prefix: nullable(BYTES) }, "refused");
const LIST_OPTIONS = options({ prefix: nullable(text("a prefix")), ...PAGING }, "refused");

/** Whether the argument of `Kvorum.list` has its options, and not the fields of a ListRequest. */
export function isListOptions(given: { prefix?: unknown }): boolean {
  return (
    typeof given.prefix === "string" ||
    Object.hasOwn(given, "limit") ||
    Object.hasOwn(given, "cursor")
  );
}

const isNumber = (value: unknown) => typeof value === "number";
const GET_OPTIONS = tolerant(options({ type: optional(VALUE_TYPE) }, "refused"), isNumber);
/** `BigInt` would turn empty text into 0, which means that the key is absent. */
const REVISION = optional(
  expecting(
    "a revision",
    (v) => ["bigint", "number", "string"].includes(typeof v) && /^\d{1,18}$/.test(`${v}`),
  ),
);
const PUT = {
  key: KEY,
  value: JSON_VALUE,
  options: only({
    ...EXPIRY,
    type: optional(VALUE_TYPE),
    ifAbsent: optional(BOOLEAN),
    ifRevision: REVISION,
  }),
};

const BATCH = { atomic: SWITCH };
const ITEMS = tolerant(
  expecting(
    "an object, a Map or an array of pairs",
    (items) => isIterable(items) || (isObject(items) && !(Symbol.asyncIterator in items)),
  ),
  (items) => items != null && !items.then && !items[Symbol.asyncIterator],
);

const SEARCHED = expecting("a value of the index", (v) =>
  ["Array", "BigInt", "Boolean", "Date", "Number", "Object", "String"].includes(typeOf(v)),
);
/** JSON from a request can contain an object, which would select a range. */
const INDEX_VALUE = expecting("a value of the index", (v) => !isObject(v) && accepts(SEARCHED, v));
const SEARCH_OPTIONS = options(PAGING);
const SEARCH = nullable({
  check: (given) => (typeof given === "string" ? undefined : SEARCH_OPTIONS),
});
const INDEX_FIELDS = {
  fields: ANYTHING,
  unique: SWITCH,
  types: ANYTHING,
  ignoreCase: SWITCH,
  values: orFalsy(FUNCTION),
};
const INDEX: Rule = {
  check: (index) => options(INDEX_FIELDS, index?.values ? "ignored" : "refused"),
};
const BOUND = nullable(tolerant(SEARCHED));

const limiter = (amount: Rule, algorithm: Rule) =>
  options(
    { limit: amount, windowMs: amount, algorithm: optional(algorithm), burst: optional(amount) },
    "refused",
  );
const ALGORITHM = choice("algorithm", ["sliding_log", "sliding_counter", "gcra"]);

const sessions = (ttlMs: Rule, lifetimeMs: Rule) =>
  options({ ttlMs, lifetimeMs: optional(lifetimeMs) }, "refused");
const SESSION_ID = expecting(
  "the ID of a session",
  (id) => typeof id === "string" && /^([\w-]{16}|~?[\w-]{64})$/.test(id),
);

const typed = (type: string) => optional(expecting(type, (value) => typeOf(value) === type));
const FLAG_RULES: Rule = {
  ...JSON_VALUE,
  fields: {
    enabled: typed("Boolean"),
    percentage: typed("Number"),
    salt: nullable(typed("String")),
    users: typed("Array"),
    where: typed("Object"),
    variants: typed("Object"),
    weights: typed("Object"),
    description: typed("String"),
  },
};

/** The parameters of each call, in their order. The rule of "...name" applies to the rest. */
const SIGNATURES = {
  // Both `Kvorum.connect` and `Kvorum.open`.
  Kvorum: { options: optional(CONNECTION) },
  "Kvorum.ready": {},
  "Kvorum.ping": {},
  // Without options, `close` can be the callback of `forEach`, and then ignores the element.
  "Kvorum.close": {},
  close: { options: options({ timeoutMs: TIME_LIMIT }, "ignored") },
  "Kvorum.get": {
    key: { check: (key) => (ArrayBuffer.isView(key) ? undefined : KEY) },
    options: nullable({ check: (given) => (typeof given === "string" ? VALUE_TYPE : GET_OPTIONS) }),
  },
  "Kvorum.getJson": { key: KEY },
  "Kvorum.put": PUT,
  "Kvorum.putJson": { ...PUT, options: PASSED_ON },
  "Kvorum.delete": {
    key: KEY,
    options: nullable(tolerant(options({ ifRevision: REVISION }, "refused"), isNumber)),
  },
  "Kvorum.touch": { key: KEY, ttlMs: POSITIVE },
  "Kvorum.ttl": { key: LISTED_KEY },
  "Kvorum.deletePrefix": { prefix: text("a prefix") },
  "Kvorum.list": {
    options: optional({
      check: (given) => (given && isListOptions(given) ? LIST_OPTIONS : LIST_REQUEST),
    }),
  },
  "Kvorum.scan": {
    options: only({ prefix: optional(text("a prefix")), reverse: optional(BOOLEAN) }),
  },
  "Kvorum.txn": {
    transaction: TRANSACTION,
    options: nullable(tolerant(options({ useHeadroom: SWITCH }, "ignored"))),
  },
  "Kvorum.checkPattern": {
    name: NAME,
    options: nullable(tolerant(options({ allowEviction: SWITCH }, "ignored"))),
  },

  batchGet: { kv: CLIENT, keys: texts("key"), options: only(BATCH) },
  batchPut: { kv: CLIENT, items: ITEMS, options: only({ ...EXPIRY, ...BATCH }) },
  batchDelete: { kv: CLIENT, keys: nullable(texts("key")), options: only(BATCH) },

  "new Cache": {
    kv: CLIENT,
    name: NAME,
    options: options({ ttlMs: POSITIVE, maxTtlMs: optional(DURATION) }, "refused"),
  },
  "Cache.get": { id: ID },
  "Cache.getOrCompute": { id: ID, tags: texts("tag"), compute: FUNCTION },
  "Cache.set": {
    id: ID,
    value: JSON_VALUE,
    tags: optional(texts("tag")),
    options: nullable(tolerant(options({ ttlMs: nullable(tolerant(POSITIVE)) }, "ignored"))),
  },
  "Cache.delete": { id: ID },
  "Cache.invalidate": { tag: text("a tag"), "...tags": nullable(tolerant(text("a tag"))) },

  "Collection.open": {
    kv: CLIENT,
    name: NAME,
    indexes: {
      ...tolerant(
        OBJECT,
        (all) => all != null && !all.then && Object.values(all).every((one) => Object(one) === one),
      ),
      each: INDEX,
    },
  },
  "Collection.put": {
    id: PART,
    record: JSON_VALUE,
    revision: optional({
      check(revision) {
        if (isObject(revision)) throw new TypeError("the options follow the revision");
        return INT64;
      },
    }),
    options: only(EXPIRY),
  },
  "Collection.get": { id: ID },
  "Collection.delete": { id: ID },
  "Collection.getBy": { name: TEXT, value: INDEX_VALUE },
  "Collection.findBy": { name: TEXT, value: INDEX_VALUE, options: PASSED_ON },
  "Collection.find": { name: TEXT, wanted: SEARCHED, options: SEARCH },
  "Collection.list": { options: SEARCH },
  range: { bounds: only({ start: BOUND, end: BOUND, prefix: BOUND }) },

  "new Counter": {
    kv: LATER_CLIENT,
    name: NAME,
    options: only({ of: optional(ID), ttlMs: optional(POSITIVE) }),
  },
  "Counter.add": {
    amount: nullable(INT64),
    options: only({ min: nullable(INT64), max: nullable(INT64) }),
  },
  "Counter.addNumber": {
    amount: optional(INTEGER),
    options: only({ min: optional(INTEGER), max: optional(INTEGER) }),
  },
  "Counter.get": {},
  "Counter.getNumber": {},

  "new Expiring": {
    kv: LATER_CLIENT,
    name: NAME,
    options: options({ ttlMs: POSITIVE }, "refused"),
  },
  "Expiring.put": { id: PART, value: JSON_VALUE },
  "Expiring.get": { id: ID },
  "Expiring.delete": { id: ID },
  "Expiring.touch": { id: ID },

  readFlag: { kv: CLIENT, name: NAME, set: optional(NAME) },
  setFlag: { kv: CLIENT, name: NAME, rules: FLAG_RULES, set: optional(NAME) },
  deleteFlag: { kv: CLIENT, name: NAME, set: optional(NAME) },
  evaluate: {
    flag: expecting(
      "a flag that readFlag has found",
      (flag) => isObject(flag) && flag.where != null,
    ),
    userId: expecting("an ID", (id) => typeof id !== "symbol"),
    attributes: nullable(tolerant(OBJECT)),
  },

  page: {
    kv: CLIENT,
    prefix: nullable(text("a prefix")),
    options: only({ cursor: CURSOR, size: { check: (size) => void Number(size) } }),
  },

  // These two constructors only warn of wrong numbers. The calls that need the numbers throw.
  "new RateLimiter": {
    kv: LATER_CLIENT,
    name: NAME,
    options: limiter(tolerant(POSITIVE), tolerant(ALGORITHM)),
  },
  RateLimiter: { options: limiter(POSITIVE, ALGORITHM) },
  "RateLimiter.check": { identifier: ID, cost: optional(POSITIVE) },
  "RateLimiter.peek": { identifier: ID },
  "RateLimiter.reset": { identifier: ID },

  "new SessionStore": {
    kv: CLIENT,
    options: sessions(tolerant(POSITIVE), tolerant(NUMERIC)),
    name: optional(NAME),
  },
  SessionStore: { options: sessions(POSITIVE, DURATION) },
  "SessionStore.create": {
    user: { check: (user) => (user === null ? undefined : PART) },
    data: optional({
      check: (data) => {
        JSON_VALUE.check(data);
        return nullable(tolerant(OBJECT));
      },
    }),
  },
  "SessionStore.refresh": { token: COOKIE },
  "SessionStore.update": { token: COOKIE, change: FUNCTION },
  "SessionStore.destroy": { token: TOKEN },
  "SessionStore.ofUser": { user: PART, cursor: CURSOR },
  "SessionStore.destroyOne": { user: PART, id: coerced(TEXT) },
  "SessionStore.destroyAll": {
    user: PART,
    options: nullable(tolerant(options({ keep: nullable(tolerant(SESSION_ID)) }, "ignored"))),
  },

  expressStore: {
    library: expecting(
      "express-session first, as in expressStore(session, kv)",
      (library) => library?.Store,
    ),
    kv: LATER_CLIENT,
    options: only({ name: optional(NAME), ttlMs: optional(POSITIVE) }),
  },

  fromJson: { data: BYTES },
  prefixRange: { prefix: text("a prefix") },
  toJson: { value: JSON_VALUE },
  utf8: { text: TEXT },
} satisfies Record<string, Record<string, Rule>>;

const PARAMETERS = new Map(
  Object.entries(SIGNATURES).map(([call, rules]) => [call, Object.entries<Rule>(rules)]),
);

/**
 * Throws if the call cannot work with these arguments, and warns once of each one that it ignores.
 * Returns the arguments without the index and the array that `map` or `forEach` has added.
 */
export function checkArguments(call: keyof typeof SIGNATURES, given: ArrayLike<any>): any[] {
  const parameters = PARAMETERS.get(call)!;
  const values = Array.prototype.slice.call(given, 0, countWithoutIndex(parameters, given));
  const rest = parameters.at(-1)?.[0].startsWith("...") ? parameters.at(-1) : undefined;
  for (let i = 0; i < Math.max(parameters.length, values.length); i++) {
    const parameter = parameters[i] ?? rest;
    if (parameter) checkValue(call, "", parameter[0], parameter[1], values[i]);
    else if (values[i] !== undefined) warn(`${call} ignores its argument ${i + 1}`);
  }
  return values;
}

/** `map` and `forEach` end with an element, its index, and the array, Set or Map that has it. */
function countWithoutIndex(parameters: [string, Rule][], given: ArrayLike<any>): number {
  const count = given.length;
  const isVariadic = parameters.at(-1)?.[0].startsWith("...");
  if (count < 3 || (count <= parameters.length && !isVariadic)) return count;
  const [index, all] = [given[count - 2], given[count - 1]];
  const isAdded = Array.isArray(all)
    ? typeof index === "number" && index in all
    : ["Set", "Map"].includes(typeOf(all)) && all.has(index);
  if (!isAdded) return count;
  if (!parameters.length) return 0;
  // A required parameter takes the index, as in `keys.map(store.put, store)`.
  return count - (accepts(parameters[count - 2]?.[1], undefined) ? 2 : 1);
}

function checkValue(call: string, parent: string, name: string, rule: Rule, value: any): void {
  try {
    for (let next; (next = rule.check(value)); ) rule = next;
    if (rule.others === "refused") checkOptions(value, Object.keys(rule.fields!));
  } catch (error) {
    const place = `"${parent}${name}" of ${call}`;
    (error as Error).message = `${place}: ${(error as Error).message}`;
    if (!rule.tolerates?.(value)) throw error;
    warn((error as Error).message, place);
    return;
  }
  const { each, fields, others } = rule;
  if (!each && !fields) return;
  if (!isObject(value)) {
    if (each) for (const one of value) checkValue(call, parent, name, each, one);
    return;
  }
  const path = `${parent}${name}.`;
  // Only options that refuse other properties have required ones, which may be absent.
  for (const field of Object.keys(others === "refused" ? fields! : value)) {
    const ofField = each ?? (Object.hasOwn(fields!, field) ? fields![field] : undefined);
    if (ofField) checkValue(call, path, field, ofField, value[field]);
    else if (others && value[field] !== undefined) {
      const advice = `use ${Object.keys(fields!).join(", ")}`;
      // A name can come from a request, so all names at this place share one warning.
      warn(`${call} ignores ${JSON.stringify(path + field)}: ${advice}`, `${call} ${path}`);
    }
  }
}
