// The values of index entries, whose bytes have the order of the values.
import { defined, expecting, options } from "../../base/arguments.js";
import { shareBetweenBundles } from "../../base/bundles.js";
import { prefixRange, utf8 } from "../../base/encoding.js";
import { typeOf } from "../../base/json.js";

export type Part = string | number | bigint | boolean | Date;
/** An array stands for a tuple of Python. Each part but the first can be null. */
export type IndexValue = Part | (Part | null)[];
/** From `start` (included) to `end` (excluded), or the beginning of a text or of a tuple. */
export type IndexRange = {
  start?: IndexValue;
  end?: IndexValue;
  prefix?: string | (Part | null)[];
};

/** Parsed JSON never contains an instance of a class, so a request cannot forge this range. */
export class ExplicitRange {}
shareBetweenBundles(ExplicitRange, "ExplicitRange");

/** JSON from a request can contain an object, which must not select a range. */
export const checkValue = expecting<IndexValue>("a value of the index", (value) =>
  ["Array", "BigInt", "Boolean", "Date", "Number", "String"].includes(typeOf(value)),
);
const checkBound = (bound: IndexValue) => bound === null || checkValue(bound);
const BOUNDS = options({ start: checkBound, end: checkBound, prefix: defined(checkValue) });

/** Returns a range for `Collection.find`. Without bounds, it selects the whole index. */
export function range(bounds: IndexRange = {}): IndexRange {
  return Object.assign(new ExplicitRange(), BOUNDS(bounds) as IndexRange);
}

export function checkSearch(wanted: IndexValue | IndexRange): void {
  if (wanted instanceof ExplicitRange) return;
  if (typeOf(wanted) !== "Object") return void checkValue(wanted as IndexValue);
  throw new TypeError("expected a value of the index, not Object: for a range, use range({ ... })");
}

export const RFC_3339 = /^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?(Z|[+-]\d\d:\d\d)$/;
export const NULL = "a";
/** Sorts after null, and before all other parts. */
export const AFTER_NULL = "b";
const PART = /a|s(?:[^\0]|\0\xff)*\0|c[A-Za-z]\d+|d[^Z]+Z/g;
/** Each pattern matches a part of a class, and text that may stand for one. */
const CONFUSABLE = [
  [/^(d|s\d{4}(-\d\d|\0?$))/, "times", "a Date"],
  [/^(c|s-?\d+\0?$)/, "integers", "a number"],
] as const;

/** A time from JSON, with the microseconds that Python indexes. */
export class StoredTime extends Date {
  readonly microseconds: string;

  constructor(text: unknown) {
    const [, local, fraction = "", zone] = (typeof text === "string" && RFC_3339.exec(text)) || [];
    const digits = fraction.padEnd(6, "0");
    super(`${local}.${digits.slice(0, 3)}${zone}`);
    // JavaScript would turn 30 February into a day of March.
    if (Number.isNaN(+this) || !new Date(`${local}Z`).toISOString().startsWith(local!)) {
      throw new RangeError("expected a time such as 2030-01-07T09:00:00Z");
    }
    this.microseconds = digits.slice(3, 6);
  }
}

export function indexValue(value: IndexValue): Buffer {
  if (typeof value === "string" && !value.startsWith("\0")) return utf8(value);
  return utf8(`\0${[value].flat().map(ordered).join("")}`);
}

/** Returns the stored form of each value once. */
export function distinct(values: (IndexValue | null | undefined)[]): Buffer[] {
  const all = values.flatMap((value) => (value == null ? [] : [indexValue(value)]));
  return [...new Map(all.map((value) => [value.toString("hex"), value])).values()];
}

function ordered(part: Part | null, i: number): string {
  if (part == null && i) return NULL;
  if (typeof part === "string") return `s${part.replaceAll("\0", "\0\xff")}\0`;
  if (part instanceof Date) {
    const microseconds = part instanceof StoredTime ? part.microseconds : "000";
    return `d${part.toISOString().replace(/[-:Z]/g, "")}${microseconds}Z`;
  }
  if (typeof part === "object") throw new TypeError("expected text, an integer or a time");
  const integer = BigInt(part);
  const isRounded = typeof part === "number" && !Number.isSafeInteger(part);
  if (isRounded || integer !== BigInt.asIntN(64, integer)) {
    throw new RangeError("the integer is too large for an index value");
  }
  const digits = `${integer}`.replace("-", "");
  if (integer >= 0) return `c${"abcdefghijklmnopqrs"[digits.length - 1]}${digits}`;
  return `c${"ZYXWVUTSRQPONMLKJIH"[digits.length - 1]}${digits.replace(/./g, (d) => `${9 - +d}`)}`;
}

/** Returns the stored bounds. An empty bound is open. */
export function indexRange({ start, end, prefix }: IndexRange) {
  const bound = (value?: IndexValue) => (value == null ? Buffer.alloc(0) : indexValue(value));
  if (Array.isArray(start) && Array.isArray(end) && !prefix && end[start.length] != null) {
    // A range from [7] to [7, day] compares the day, which null must not satisfy.
    const first = `${bound(start)}`;
    if (`${bound(end)}`.startsWith(first))
      return { start: utf8(first + AFTER_NULL), end: bound(end) };
  }
  if (prefix == null || prefix === "") return { start: bound(start), end: bound(end) };
  if (start != null || end != null) throw new TypeError("give either a prefix, or start and end");
  if (Array.isArray(prefix)) {
    return { start: indexValue(prefix), end: Buffer.concat([indexValue(prefix), utf8("\xff")]) };
  }
  if (utf8(prefix)[0] === 0) throw new RangeError("a prefix cannot begin with NUL");
  return prefixRange(prefix);
}

export function partsOf(value: Buffer): string[] {
  return value[0] === 0 ? (`${value}`.match(PART) ?? []) : [`s${value}`];
}

/** Refuses to compare text with a time or an integer. They sort before all text, whatever it says. */
export function checkComparable(index: string, bound: Buffer, found: Buffer[]): void {
  for (const [i, given] of partsOf(bound).entries()) {
    for (const [like, ...advice] of CONFUSABLE) {
      const isOther = (part: string) => like.test(part) && part[0] !== given[0];
      if (like.test(given) && found.length && found.every((one) => isOther(partsOf(one)[i]))) {
        const [has, wanted] = given[0] === "s" ? advice : ["text", "text"];
        throw new TypeError(`the index "${index}" has ${has}: search it with ${wanted}`);
      }
    }
  }
}
