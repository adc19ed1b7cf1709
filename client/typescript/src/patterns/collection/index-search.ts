// Converts a search to the stored bounds, and refuses one that does not fit its index.
import { utf8 } from "../../base/encoding.js";
import { typeOf } from "../../base/json.js";
import { converted, type Declaration, type Definition, isUnchecked } from "./index-definitions.js";
import { convert, fold, isLikeTime, isPlain } from "./index-types.js";
import {
  AFTER_NULL,
  type IndexRange,
  indexRange,
  type IndexValue,
  indexValue,
  NULL,
  type Part,
  partsOf,
} from "../shared/index-values.js";

/** The text that programs use for "after all values". */
const LAST = /^[zZ~\x7f\xff\uf8ff\ufffd\uffff]+$/;
const INTEGER = /^(0|-?[1-9]\d{0,17})$/;
/** A year or a month, or text that sorts after a day. */
const BETWEEN_DATES = /^\d{4}(-\d\d(-\d\d([T ].*)?)?)?[\0z~\uffff]?$/;

export type Selection = { value?: Buffer; range?: { start: Buffer; end: Buffer } };

/** Returns the stored value or range of a search. */
export function selection(
  index: Definition,
  wanted: IndexValue | IndexRange,
  own?: Declaration,
): Selection {
  const count = index.fields?.length ?? 0;
  const bound = (value: IndexValue, isRange = true) => {
    const parts = [value].flat();
    for (const [i, part] of parts.entries()) checkPart(index, part, i, { own, isRange });
    // All tuples sort before all text.
    const isWhole = count === 1 ? !Array.isArray(value) : parts.length === count;
    if (index.json && (isRange ? count > 1 && typeof value === "string" : !isWhole)) {
      throw new TypeError(`it needs ${count > 1 ? `[${index.fields!.join(", ")}]` : "no array"}`);
    }
    return converted(index, value, own);
  };
  const start = (text: string) => {
    const type = index.types[0] ?? "text";
    if (index.json && count > 1) throw new TypeError(`its prefix is [${index.fields![0]}]`);
    // Other prefixes would mean a time, or match the stored form of a number.
    const isOnlyText = type === "time" ? !isLikeTime(text) : isPlain(type) || !/^\d/.test(text);
    if (!["text", "date", "uuid"].includes(type) && !(isOnlyText && index.json?.[0].mixed)) {
      throw new TypeError(`a ${type} has no prefix`);
    }
    return index.ignoreCase || type === "uuid" ? fold(text) : text;
  };
  if (typeOf(wanted) !== "Object") return { value: indexValue(bound(wanted as IndexValue, false)) };
  const range = { ...(wanted as IndexRange) };
  for (const side of ["start", "end"] as const) {
    if (range[side] != null && range[side] !== "") range[side] = bound(range[side]);
  }
  const { prefix } = range;
  if (prefix) range.prefix = typeof prefix === "string" ? start(prefix) : (bound(prefix) as Part[]);
  return { range: indexRange(range) };
}

/** A part of another type sorts before or after all entries, and would select all or none. */
function checkPart(
  index: Definition,
  part: Part | null,
  i: number,
  { own, isRange }: { own?: Declaration; isRange: boolean },
): void {
  const type = index.types[i];
  if (part === null) return;
  if (type !== "time" && index.json && part instanceof Date) {
    throw new TypeError('it has no times: search it with text, or declare the type "time"');
  }
  const isLenient = isUnchecked(index, i, own);
  if (type === "time" && (isLenient ? isLikeTime(part) : !(part instanceof Date))) {
    throw new TypeError("it has times: search it with a Date");
  }
  if (!isLenient || index.json?.[i]?.mixed) return;
  if (typeof part === "string") {
    const isBetween = LAST.test(part) || (type === "date" && BETWEEN_DATES.test(part));
    // A mistyped URL with a UUID is no mistake of the program.
    if (isRange ? isBetween : type === "uuid") return;
    if (type === "float" && part.trim() && Number.isFinite(+part)) return;
  }
  convert(part, type, false);
}

/** Exchanges integers and their text, in the positions that have no type. */
export function inOtherClass({ types }: Definition, wanted: IndexValue | IndexRange) {
  const part = (one: Part | null, i: number) => {
    if (types[i]) return one;
    if (typeof one === "number" || typeof one === "bigint") return `${one}`;
    return typeof one === "string" && INTEGER.test(one) ? BigInt(one) : one;
  };
  const bound = (one: IndexValue) =>
    Array.isArray(one) || types.length > 1 ? [one].flat().map(part) : part(one, 0)!;
  if (typeOf(wanted) !== "Object") return bound(wanted as IndexValue);
  const range = { ...(wanted as IndexRange) };
  for (const side of ["start", "end"] as const) {
    if (range[side] != null) range[side] = bound(range[side]);
  }
  if (Array.isArray(range.prefix)) range.prefix = range.prefix.map(part);
  return range;
}

/** A range with an open end also selects values whose parts have other classes than its bounds. */
export function hasClassesOf(found: Buffer, { value, range }: Selection): boolean {
  const classesOf = (one: Buffer) => `${partsOf(one).map((part) => part[0])}`;
  const bounds = value ? [value] : [range!.start, range!.end];
  return bounds.every((one) => !one.length || classesOf(found).startsWith(classesOf(one)));
}

/** Whether a search can select a float such as 5.0 in a nested field, which an older index can lack. */
export function maySelectFloat({ json, types }: Definition, wanted: IndexValue | IndexRange) {
  const isRange = typeOf(wanted) === "Object";
  const { start, end, prefix } = (isRange ? wanted : { prefix: wanted }) as IndexRange;
  const isText = (i: number) => (bound?: IndexValue) => {
    const part = [bound].flat()[i];
    return typeof part === "string" && part !== "";
  };
  const exact = isRange && !prefix ? [] : [prefix].flat();
  return (json ?? []).some(({ key, mixed }, i) => {
    if (!key.includes(".") || mixed || types[i]) return false;
    if (i < exact.length) return ["number", "bigint"].includes(typeof exact[i]);
    return ![start, end].some(isText(i));
  });
}

/** Whether a search of an index of several fields can select null in a later field. */
export function maySelectNull({ fields }: Definition, { value, range }: Selection): boolean {
  const first = value ?? range!.start;
  const parts = partsOf(first).slice(0, fields!.length - 1);
  const shared = `\0${parts.join("")}`;
  if (parts.length < fields!.length - 1 || parts.includes(NULL)) return true;
  return (
    first.compare(utf8(shared + AFTER_NULL)) < 0 || !`${value ?? range!.end}`.startsWith(shared)
  );
}
