// Feature flags. The cluster stores their rules, and each program evaluates them itself.
import { createHash } from "node:crypto";
import { type CallOptions, withoutIndex, wrongType } from "../../base/arguments.js";
import { checkClient, type Kvorum } from "../../calls/client.js";
import { checkName, fromJson, toJson, utf8 } from "../../base/encoding.js";
import { typeOf } from "../../base/json.js";

type Scalar = string | number | boolean | null;
/** A collection, such as an array or a set, matches a rule if one of its elements does. */
type Attribute = Scalar | Iterable<Scalar>;

/** As in Python, 42 and "42" are the same user. An empty or missing ID is an unknown user. */
type UserId = string | number | bigint | null;
/** The user for whom a flag is evaluated, and the attributes for its `where`. */
export type Context = { userId?: UserId; [attribute: string]: Attribute | bigint | undefined };

export interface Flag {
  enabled: boolean;
  percentage: number;
  salt: string;
  users: string[];
  where: Record<string, Scalar[]>;
  variants: Record<string, unknown>;
  weights: Record<string, number>;
  description: string;
}

const FIELDS =
  "description: String, enabled: Boolean, percentage: Number, salt: String, users: Array, " +
  "variants: Object, weights: Object, where: Object";

/** Both spellings name the user, so that one rule or context serves Python and TypeScript. */
const USER_ID_NAMES = ["user_id", "userId"];
/** A context with one of these attributes, but without a user, has probably misnamed the ID. */
const NAMES_OF_IDS = /^(userid|user|uid|id|targetingkey)$/i;

/** The context is valid, but the present rules of a flag cannot be applied to it. */
export class UnfitContext extends TypeError {}

/** The default set is "flag". */
type InSet = [set?: string, options?: CallOptions];

/** Returns undefined for an unknown flag. `FeatureFlags` needs no round trip for a check. */
export async function readFlag(kv: Kvorum, name: string, ...given: InSet) {
  const { caller, key } = locate(kv, name, given);
  const record = await caller.get(utf8(key));
  try {
    return record && decode(name, record.value);
  } catch (cause) {
    throw new Error(`${record?.key} is not a feature flag`, { cause });
  }
}

/** Creates or replaces a flag, and returns its revision. Without rules, it is off for all users. */
export async function setFlag(kv: Kvorum, name: string, rules: Partial<Flag>, ...given: InSet) {
  const { caller, key } = locate(kv, name, given);
  return (await putFlag(caller, utf8(key), flagOf(name, rules))).revision;
}

/** A full store still lets a flag be turned off. `revision` is a condition. */
export function putFlag(kv: Kvorum, key: Buffer, flag: Flag, revision?: bigint, metadata?: Buffer) {
  const checks = revision === undefined ? [] : [{ key, revision }];
  const operations = [{ put: { key, value: toJson(flag), metadata } }];
  return kv.txn({ checks, operations }, { useHeadroom: !flag.enabled });
}

/** Completes the rules with the defaults. */
export function flagOf(name: string, rules: Partial<Flag>): Flag {
  if (typeOf(rules) !== "Object") throw wrongType("rules such as { percentage: 100 }", rules);
  const defaults: Flag = {
    enabled: true,
    percentage: 0,
    salt: name,
    users: [],
    where: {},
    variants: {},
    weights: {},
    description: "",
  };
  const given = fromJson<Partial<Flag>>(toJson(rules)); // This leaves out undefined fields.
  const flag = decode(name, toJson({ ...defaults, ...given }));
  const isMeantOn = given.enabled ?? Object.keys(flag.variants).length > 0;
  if (isMeantOn && !["percentage", "users", "where"].some((rule) => rule in given)) {
    throw offForAll(name);
  }
  return flag;
}

export const hasRule = ({ percentage, users, where }: Flag) =>
  percentage > 0 || users.length > 0 || Object.keys(where).length > 0;

export const offForAll = (name: string) =>
  new RangeError(
    `the feature flag "${name}" would be off for all users, because it has no percentage, users ` +
      "or where: set { percentage: 100 }, or { percentage: 0 } if this is intended",
  );

/** Returns whether the flag existed. */
export async function deleteFlag(kv: Kvorum, name: string, ...given: InSet): Promise<boolean> {
  const { caller, key } = locate(kv, name, given);
  return caller.delete(key);
}

/** Returns the key of a flag, and the client with the limits of the call. */
function locate(kv: Kvorum, name: string, given: InSet) {
  const [set = "flag", ...rest] = withoutIndex(given);
  checkClient(kv).checkPattern(set);
  return { caller: kv.within(...rest), key: `${set}:${checkName(name)}` };
}

export function decode(name: string, data: Buffer): Flag {
  const flag = fromJson<Flag>(withIdsAsText(data));
  flag.salt ??= name;
  // An unknown field could be a rule of a newer version.
  const fields = Object.entries(flag).map(([field, value]) => `${field}: ${typeOf(value)}`);
  if (fields.sort().join(", ") !== FIELDS) throw new TypeError(`a flag has exactly ${FIELDS}`);
  flag.users = flag.users.map((user) => (Number.isInteger(user) ? String(user) : user));
  checkRules(flag);
  return flag;
}

/** Python can store IDs beyond 2^53 in `users` and `where`. As text, they match the same users. */
function withIdsAsText(data: Buffer): Buffer {
  const text = data.toString();
  if (!/\d{16}/.test(text)) return data;
  const record = JSON.parse(text, (_, value, { source = "" }: { source?: string } = {}) =>
    /^-?\d+$/.test(source) && !Number.isSafeInteger(value) ? BigInt(source) : value,
  );
  for (const values of [record?.users, ...Object.values(record?.where ?? {})].filter(Array.isArray))
    for (const [at, one] of values.entries()) if (typeof one === "bigint") values[at] = `${one}`;
  return toJson(record);
}

/** Refuses what Python refuses, so that a wrong flag is not on in only one language. */
function checkRules({ percentage, salt, users, where, variants, weights }: Flag): void {
  const isUpTo = (max: number, n: unknown) => typeof n === "number" && n >= 0 && n <= max;
  const isScalar = (value: unknown) => value === null || typeof value !== "object";
  const names = Object.keys(variants);
  const shares = Object.values(weights);
  if (!isUpTo(100, percentage)) throw new TypeError("the percentage must be from 0 to 100");
  if (salt.includes("\0")) throw new TypeError("the salt contains NUL");
  if ([salt, ...users, ...names, ...Object.keys(where)].some((t) => !t || typeof t !== "string")) {
    throw new TypeError("the salt, the users and all names must be text that is not empty");
  }
  if (!Object.values(where).every((values) => Array.isArray(values) && values.every(isScalar))) {
    throw new TypeError("each attribute needs a list of scalars");
  }
  if (shares.length === 0) return;
  if (shares.length !== names.length || !names.every((name) => isUpTo(1e9, weights[name]))) {
    throw new TypeError("exactly the variants need weights, from 0 to 1,000,000,000");
  }
  if (!shares.some(Boolean)) throw new TypeError("at least one weight must be above 0");
}

/** Returns the ID of the user as text. Whether a context is valid does not depend on any flag. */
export function userOf(context?: Context): string {
  if (context == null) return "";
  if (typeOf(context) !== "Object") throw wrongType("a context such as { userId }", context);
  const { userId, user_id } = context;
  const user = textOf(userId ?? user_id);
  if (user_id != null && textOf(user_id) !== user) {
    throw new TypeError("the context has a userId and another user_id: pass only one of them");
  }
  return user;
}

/** Like `evaluate`, for a context and the result of `userOf`. */
export function decide(flag: Flag, user: string, context?: Context) {
  const given = context ?? {};
  const hasUser = USER_ID_NAMES.some((name) => name in given);
  const isSplit = flag.percentage % 100 !== 0 || Object.keys(flag.variants).length > 1;
  const selectsUsers = flag.users.length || USER_ID_NAMES.some((name) => flag.where[name]);
  if (!hasUser && flag.enabled && (isSplit || (selectsUsers && flag.percentage < 100))) {
    const isId = (name: string) =>
      NAMES_OF_IDS.test(name.replaceAll("_", "")) && given[name] != null;
    const other = Object.keys(given).find((name) => isId(name) && !flag.where[name]);
    if (other)
      throw new UnfitContext(`the context has "${other}", but the flag needs the ID as userId`);
  }
  // A copy with `...` would lack the getters of a class, such as the fields of a database's model.
  const names = Object.keys(flag.where).filter((name) => !USER_ID_NAMES.includes(name));
  return evaluate(flag, user, Object.fromEntries(names.map((name) => [name, given[name]])));
}

/** Decides for a user. The result is an object, and thus always truthy: test its `enabled`. */
export function evaluate(flag: Flag, userId?: UserId, attributes: Context = {}) {
  if (!flag?.where) throw wrongType("a flag that readFlag has found", flag);
  if (typeOf(attributes ?? {}) !== "Object") throw wrongType("an object of attributes", attributes);
  const user = textOf(userId);
  const matches = ([name, values]: [string, Scalar[]]) =>
    USER_ID_NAMES.includes(name) && attributes?.[name] === undefined
      ? !!user && isAmong(user, values)
      : hasOneOf(attributes?.[name], values);
  const hash = user ? hashOf(`${flag.salt}\0${user}`) : undefined;
  const bucket = hash && Number(hash.readBigUInt64BE(0) % 1_000_000n);
  const matchesAll = (rules: [string, Scalar[]][]) => {
    const results = rules.map(matches);
    if (!rules.length || results.includes(false)) return false;
    const [name] = rules[results.indexOf(undefined)] ?? [];
    if (name === undefined) return true;
    throw new UnfitContext(
      `no rule can match the attribute "${name}": convert it to an array of texts or numbers`,
    );
  };
  // `where` comes last, so that an unreadable attribute is an error only if it would decide.
  const enabled =
    flag.enabled &&
    (flag.users.includes(user) ||
      (bucket === undefined ? flag.percentage === 100 : bucket < flag.percentage * 10_000) ||
      matchesAll(Object.entries(flag.where)));
  const point = hash ? Number(hash.readBigUInt64BE(8)) / 2 ** 64 : 0;
  const variant = enabled ? variantAt(flag, point) : undefined;
  return { enabled, bucket, variant, value: variant && flag.variants[variant] };
}

function textOf(user: unknown): string {
  if (user == null || user === false) return "";
  // An ID of a database driver has its own text. All other objects would be the same user.
  const hasText = typeOf(user) === "Object" && (user.toString ?? {}.toString) !== {}.toString;
  const isId = ["string", "bigint"].includes(typeof user) || Number.isSafeInteger(user);
  if (isId || hasText) return `${user}`;
  throw wrongType("text or an integer as the ID of the user", user);
}

/** An ID from a request can have a lone surrogate, which Python encodes like other characters. */
function hashOf(text: string): Buffer {
  const hash = createHash("sha256");
  if (text.isWellFormed()) return hash.update(text).digest();
  for (const one of text) {
    const code = one.charCodeAt(0);
    const bytes = Buffer.of(0xed, 0x80 | ((code >> 6) & 0x3f), 0x80 | (code & 0x3f));
    hash.update(one.isWellFormed() ? one : bytes);
  }
  return hash.digest();
}

/** An integer is compared as text, so 42 matches "42". */
function isAmong(given: unknown, values: unknown[]): boolean {
  const one = typeof given === "bigint" || Number.isSafeInteger(given) ? `${given}` : given;
  if (values.includes(one)) return true;
  const number = typeof one === "string" ? Number(one) : NaN;
  return Number.isSafeInteger(number) && `${number}` === one && values.includes(number);
}

/** Returns undefined for a collection that cannot be read. */
function hasOneOf(attribute: any, values: Scalar[]): boolean | undefined {
  const isList =
    typeof attribute === "object" &&
    attribute?.[Symbol.iterator] &&
    !["Map", "String", "Uint8Array"].includes(typeOf(attribute));
  if (!isList) return isAmong(attribute, values);
  if (attribute.next) return undefined; // An iterator would be used up by the first check.
  try {
    const elements = [...attribute];
    if (elements.some((one) => isAmong(one, values))) return true;
    const isPlain = Array.isArray(attribute) || attribute instanceof Set;
    return isPlain || !elements.some((one) => one && typeof one === "object") ? false : undefined;
  } catch {
    return undefined; // The collection of an ORM throws if it is not loaded.
  }
}

function variantAt({ variants, weights }: Flag, point: number): string | undefined {
  const weight = (name: string) => (Object.keys(weights).length ? weights[name] : 1);
  // The default order is that of UTF-16, which differs for characters such as emoji.
  const names = Object.keys(variants).sort((a, b) => utf8(a).compare(utf8(b)));
  let left = point * names.reduce((sum, name) => sum + weight(name), 0);
  return names.find((name) => (left -= weight(name)) < 0) ?? names.findLast(weight);
}
