// Keys and values in the form that Python uses. What JavaScript would silently alter is refused.
import { createHash } from "node:crypto";
import type { KeyRange } from "./generated/kvorumpb/v1/command.js";

export { fromJson, toJson } from "./json.js";

const MAX_KEY_BYTES = 8192;

export function utf8(text: string): Buffer {
  if (!text.isWellFormed()) throw new RangeError("the text contains a lone surrogate");
  return Buffer.from(text);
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

/** Without either field, a write removes the TTL of an existing record, as in Python. */
export type Expiry = { ttlMs?: number; keepTtl?: boolean };

/** Returns the fields of a put for these options. */
export function expiry({ ttlMs, keepTtl = false }: Expiry) {
  return { ttlMs: ttlMs === undefined ? 0n : positive(ttlMs), keepTtl };
}
