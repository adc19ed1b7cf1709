// Feature flags. The cluster stores their rules, and each program evaluates them itself.
import { userIdOf, warn } from "../arguments.js";
import type { Kvorum } from "../client.js";
import { checkName, fromJson, sha256, toJson, utf8 } from "../encoding.js";
import { typeOf } from "../json.js";
import { checkArguments } from "../signatures.js";

type Scalar = string | number | boolean | null;
/** An array or a set matches a rule if one of its elements does. */
type Attribute = Scalar | readonly Scalar[] | ReadonlySet<Scalar>;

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

/** Returns undefined for an unknown flag. Keep the result for some seconds to save round trips. */
export async function readFlag(kv: Kvorum, name: string, set = "flag"): Promise<Flag | undefined> {
  [, , set = "flag"] = checkArguments("readFlag", arguments);
  const record = await kv.get(utf8(keyOf(kv, name, set)));
  try {
    return record && decode(name, record.value);
  } catch (cause) {
    throw new Error(`${record?.key} is not a feature flag`, { cause });
  }
}

/** Creates or replaces a flag, and returns its revision. Without rules, it is off for all users. */
export async function setFlag(kv: Kvorum, name: string, rules: Partial<Flag>, set = "flag") {
  [, , , set = "flag"] = checkArguments("setFlag", arguments);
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
  const expectsUsers = given?.enabled ?? Object.keys(flag.variants).length > 0;
  const isMeantOn = typeOf(given) === "Object" ? expectsUsers && !("percentage" in given) : given;
  if (isMeantOn && !flag.users.length && !Object.keys(flag.where).length) {
    warn(
      `the feature flag "${name}" is off for all users, because it has no percentage, users or ` +
        "where: pass { percentage: 100 }, or { percentage: 0 } if this is intended",
    );
  }
  const put = { key: utf8(keyOf(kv, name, set)), value: toJson(flag) };
  return (await kv.txn({ operations: [{ put }] }, { useHeadroom: !flag.enabled })).revision;
}

/** Returns whether the flag existed. */
export async function deleteFlag(kv: Kvorum, name: string, set = "flag"): Promise<boolean> {
  [, , set = "flag"] = checkArguments("deleteFlag", arguments);
  return kv.delete(keyOf(kv, name, set));
}

function keyOf(kv: Kvorum, name: string, set: string): string {
  kv.checkPattern(set);
  return `${set}:${checkName(name)}`;
}

function decode(name: string, data: Buffer): Flag {
  const flag = fromJson<Flag>(data);
  flag.salt ??= name;
  // An unknown field could be a rule of a newer version.
  const fields = Object.entries(flag).map(([field, value]) => `${field}: ${typeOf(value)}`);
  if (fields.sort().join(", ") !== FIELDS) throw new TypeError(`a flag has exactly ${FIELDS}`);
  flag.users = flag.users.map((user) => (Number.isInteger(user) ? String(user) : user));
  checkRules(flag);
  return flag;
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

/** Decides for a user, who is unknown if the ID is empty. */
export function evaluate(flag: Flag, userId = "", attributes: Record<string, Attribute> = {}) {
  checkArguments("evaluate", arguments);
  const user = userIdOf(userId);
  const hash = user ? sha256(`${flag.salt}\0${user}`) : undefined;
  const bucket = hash && Number(hash.readBigUInt64BE(0) % 1_000_000n);
  const rules = Object.entries(flag.where);
  const enabled =
    flag.enabled &&
    (flag.users.includes(user) ||
      (rules.length > 0 && rules.every(([name, values]) => hasOneOf(attributes?.[name], values))) ||
      (bucket === undefined ? flag.percentage === 100 : bucket < flag.percentage * 10_000));
  const point = hash ? Number(hash.readBigUInt64BE(8)) / 2 ** 64 : 0;
  const variant = enabled ? variantAt(flag, point) : undefined;
  return { enabled, bucket, variant, value: variant && flag.variants[variant] };
}

function hasOneOf(attribute: Attribute, values: Scalar[]): boolean {
  const isList = Array.isArray(attribute) || attribute instanceof Set;
  return (isList ? [...attribute] : [attribute]).some((element) => values.includes(element));
}

function variantAt({ variants, weights }: Flag, point: number): string | undefined {
  const weight = (name: string) => (Object.keys(weights).length ? weights[name] : 1);
  // The default order is that of UTF-16, which differs for characters such as emoji.
  const names = Object.keys(variants).sort((a, b) => utf8(a).compare(utf8(b)));
  let left = point * names.reduce((sum, name) => sum + weight(name), 0);
  return names.find((name) => (left -= weight(name)) < 0) ?? names.findLast(weight);
}
