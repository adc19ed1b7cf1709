// Keys and values in the form that Python uses. What JavaScript would silently alter is refused.
import { isUtf8 } from "node:buffer";
import { createHash } from "node:crypto";
import {
  boolean,
  checkText,
  choice,
  expecting,
  type OptionsOf,
  options,
  positive,
} from "./arguments.js";
import type { KeyRange } from "../generated/kvorumpb/v1/command.js";
import { fromJson, toJson } from "./json.js";

export { fromJson, toJson };

export type Entry<T> = { key: string; value: T; revision: bigint };
type Stored = { key: Buffer; value: Buffer; revision: bigint };

export const MAX_KEY_BYTES = 8192;
export const MAX_PAGE_RECORDS = 10_000;

/** Returns the bytes of a key or of a text value. */
export function utf8(text: string): Buffer {
  checkText(text, "a key or a value");
  if (!text.isWellFormed()) throw new RangeError("the text contains a lone surrogate");
  return Buffer.from(text);
}

export function fromUtf8(data: Buffer): string {
  if (!isUtf8(data)) throw new RangeError("the stored value is not text, because it is not UTF-8");
  return data.toString();
}

/** Lets JSON.stringify write the revision as text. Copies and comparisons ignore the method. */
export function serializable<T extends { revision: bigint }>(entry: T): T {
  return Object.defineProperty(entry, "toJSON", { value: entryAsJson, writable: true });
}

function entryAsJson(this: { revision?: unknown }) {
  // The program may have replaced the revision, or have defined its own form for each bigint.
  const isRefused = typeof this.revision === "bigint" && !("toJSON" in BigInt.prototype);
  return isRefused ? { ...this, revision: `${this.revision}` } : this;
}

/** Returns a record with its key as text, and its value decoded from JSON. */
export function entryOf<T>({ key, value, revision }: Stored): Entry<T> {
  if (!isUtf8(key)) throw new RangeError(`the key 0x${key.toString("hex")} is not text`);
  try {
    return serializable({ key: key.toString(), value: fromJson<T>(value), revision });
  } catch (error) {
    (error as Error).message += ` (in the key ${JSON.stringify(key.toString())})`;
    throw error;
  }
}

export const sha256 = (text: string) => createHash("sha256").update(utf8(text)).digest();

/** Returns text as one part of a key. Only these three characters change. */
export function escapePart(text: string): string {
  if (!checkText(text, "an ID or a name")) throw new RangeError("a part of a key cannot be empty");
  return text.replace(/[%:\0]/g, encodeURIComponent);
}

export const unescapePart = (part: string) => part.replace(/%(25|3A|00)/g, decodeURIComponent);

/** Returns the key for any text. Text that is empty or too long is replaced by its hash. */
export function below(prefix: string, text: string): Buffer {
  const key = text !== "" && utf8(prefix + escapePart(text));
  if (key && key.length <= MAX_KEY_BYTES) return key;
  return utf8(`${prefix}%${sha256(text).toString("hex")}`);
}

export function checkName(name: string): string {
  if (escapePart(name) === name) return name;
  throw new RangeError(`the name ${JSON.stringify(name)} contains a colon, a percent sign or NUL`);
}

/** Returns the range of the keys that begin with the prefix. */
export function prefixRange(prefix: string): KeyRange {
  if (!checkText(prefix, "a prefix")) throw new RangeError("an empty prefix would select all keys");
  const end = utf8(prefix);
  end[end.length - 1]++; // UTF-8 never contains the byte 255.
  return { start: utf8(prefix), end };
}

export const PAGING = options({
  /** The size of a page. Without `limit` and `cursor`, the call returns all entries, or throws. */
  limit: positive,
  /** That of the previous page. `undefined` asks for the first page, of 100 entries by default. */
  cursor: expecting<string>("text", (cursor) => cursor === null || typeof cursor === "string"),
  reverse: boolean,
});
export type Paging = OptionsOf<typeof PAGING>;
/** The last page has an empty cursor. All other pages have `limit` entries. */
export type Page<T> = { entries: Entry<T>[]; cursor: string };

/** Returns the fields of a list for these options, and whether it has to be complete. */
export function paging(given: Paging) {
  const isWhole = given.limit === undefined && !("cursor" in given);
  const { limit = isWhole ? MAX_PAGE_RECORDS : 100, cursor, reverse = false } = given;
  return { isWhole, page: { pageSize: limit, pageToken: cursor ?? "", reverse } };
}

/** Without either option, a write removes the TTL of an existing record, as in Python. */
export const EXPIRY = options({ ttlMs: positive, keepTtl: boolean });
export type Expiry = OptionsOf<typeof EXPIRY>;

/** Returns the fields of a put for these options. */
export function expiry({ ttlMs = 0, keepTtl = false }: Expiry) {
  return { ttlMs: BigInt(ttlMs), keepTtl };
}

/** As in Python, "text" is the stored UTF-8 itself, without the quotation marks of JSON. */
export const valueType = choice("json", "text");
export type ValueType = Parameters<typeof valueType>[0];

export const encode = (value: unknown, type?: ValueType) =>
  type === "text" ? utf8(value as string) : toJson(value);

export const decode = (record: Stored | undefined, type?: ValueType) =>
  record && (type === "text" ? fromUtf8(record.value) : entryOf(record).value);
