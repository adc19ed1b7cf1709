// Keys and values in the form that Python uses. What JavaScript would silently alter is refused.
import { isUtf8 } from "node:buffer";
import { createHash } from "node:crypto";
import type { KeyRange } from "./generated/kvorumpb/v1/command.js";
import { fromJson, typeOf } from "./json.js";

export { fromJson, toJson } from "./json.js";

export type Entry<T> = { key: string; value: T; revision: bigint };
type Stored = { key: Buffer; value: Buffer; revision: bigint };

const MAX_KEY_BYTES = 8192;

export function utf8(text: string): Buffer {
  if (typeof text !== "string") throw new TypeError(`expected text, not ${typeOf(text)}`);
  if (!text.isWellFormed()) throw new RangeError("the text contains a lone surrogate");
  return Buffer.from(text);
}

/** Returns a record with its key as text, and its value decoded from JSON. */
export function entryOf<T>({ key, value, revision }: Stored): Entry<T> {
  if (!isUtf8(key)) throw new RangeError(`the key 0x${key.toString("hex")} is not text`);
  try {
    return { key: key.toString(), value: fromJson<T>(value), revision };
  } catch (error) {
    (error as Error).message += ` (in the key ${JSON.stringify(key.toString())})`;
    throw error;
  }
}

/** Throws for an option that is not `known`, because ignoring it would change the result. */
export function checkOptions<T extends object>(options: T, known: string[]): T {
  if (typeOf(options) !== "Object") {
    throw new TypeError(`the options must be an object, not ${typeOf(options)}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || known.includes(name)) continue;
    const advice = known.length ? `use ${known.join(", ")}` : "this call has none";
    throw new TypeError(`unknown option ${JSON.stringify(name)}: ${advice}`);
  }
  return options;
}

export const sha256 = (text: string) => createHash("sha256").update(utf8(text)).digest();

/** Returns text as one part of a key. Only these three characters change. */
export function escapePart(text: string): string {
  if (!text) throw new RangeError("a part of a key cannot be empty");
  return text.replace(/[%:\0]/g, encodeURIComponent);
}

export const unescapePart = (part: string) => part.replace(/%(25|3A|00)/g, decodeURIComponent);

/** Returns the key for any text. Text that is empty or too long is replaced by its hash. */
export function below(prefix: string, text: string): Buffer {
  const key = text && utf8(prefix + escapePart(text));
  if (key && key.length <= MAX_KEY_BYTES) return key;
  return utf8(`${prefix}%${sha256(text).toString("hex")}`);
}

export function checkName(name: string): string {
  if (escapePart(name) === name) return name;
  throw new RangeError(`the name ${JSON.stringify(name)} contains a colon, a percent sign or NUL`);
}

/** Returns the range of the keys that begin with the prefix. */
export function prefixRange(prefix: string): KeyRange {
  if (!prefix) throw new RangeError("an empty prefix would select all keys");
  const end = utf8(prefix);
  end[end.length - 1]++; // UTF-8 never contains the byte 255.
  return { start: utf8(prefix), end };
}

/** Converts a TTL or a cost. With 0, a record would never expire, and a limit would allow all. */
export function positive(number: number): bigint {
  if (Number.isSafeInteger(number) && number > 0) return BigInt(number);
  throw new RangeError(`expected a positive integer, not ${number}`);
}

/** A page has at most `limit` entries, 100 by default. `cursor` is that of the previous page. */
export type Paging = { limit?: number; cursor?: string; reverse?: boolean };

/** Returns the fields of a list for these options. */
export function paging(options: Paging, ...otherOptions: string[]) {
  const known = [...otherOptions, "limit", "cursor", "reverse"];
  const { limit = 100, cursor, reverse = false } = checkOptions(options, known);
  return { pageSize: Number(positive(limit)), pageToken: cursor ?? "", reverse };
}

/** Without either field, a write removes the TTL of an existing record, as in Python. */
export type Expiry = { ttlMs?: number; keepTtl?: boolean };

/** Returns the fields of a put for these options. */
export function expiry(options: Expiry, ...otherOptions: string[]) {
  const { ttlMs, keepTtl = false } = checkOptions(options, ["ttlMs", "keepTtl", ...otherOptions]);
  return { ttlMs: ttlMs === undefined ? 0n : positive(ttlMs), keepTtl };
}
