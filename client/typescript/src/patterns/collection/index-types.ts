// Reduces a value of a declared type to text, an integer or a time. Python gets the same results.
import { typeOf } from "../../base/json.js";
import { type Part, StoredTime } from "../shared/index-values.js";

const HEX_UUID = /^([\da-f]{8})([\da-f]{4})([\da-f]{4})([\da-f]{4})([\da-f]{12})$/i;
const UUID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i;
const DECIMAL = /^([+-]?)(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([+-]?\d+))?$/i;
/** Leaves out the ranges in which newer versions of Unicode have added capital letters. */
const STABLE_CASE = /[\0-\u1c88\u1c90-\ua7ca\uff21-\uff3a]+/g;
const EXPONENT_BIAS = 5000;

const isText = (part: unknown) => typeof part === "string";
const isNumber = (part: unknown) => typeof part === "number" || typeof part === "bigint";
const isInteger = (part: unknown) =>
  Number.isInteger(part) || typeof part === "bigint" || typeof part === "boolean";
const isDate = (part: unknown) =>
  isText(part) && /^(?!0000)\d{4}-/.test(part) && new Date(part).toJSON()?.slice(0, 10) === part;

/** Each function returns null for a value of another type. */
const TYPES = {
  text: (part) => (isText(part) ? part : null),
  integer: (part) => (isInteger(part) ? part : null),
  boolean: (part) => (isInteger(part) && [0, 1].includes(Number(part)) ? part : null),
  time: (part) => (part instanceof Date ? part : new StoredTime(part)),
  date: (part) => (isDate(part) ? part : null),
  uuid: (part) => (isText(part) && UUID.test(part) ? part.toLowerCase() : null),
  float: (part) => (isNumber(part) ? orderedNumber(`${Number(part)}`) : null),
  decimal: (part) => (isNumber(part) || isText(part) ? orderedNumber(`${part}`) : null),
} satisfies Record<string, (part: Part) => Part | null>;

export type IndexType = keyof typeof TYPES;

export function checkType(type: IndexType | null): void {
  if (!type || Object.hasOwn(TYPES, type)) return;
  throw new TypeError(`unknown type "${type}": this version has ${Object.keys(TYPES).join(", ")}`);
}

/** Whether the type only checks a value, and does not change its entry. */
export const isPlain = (type: IndexType | null) =>
  !type || ["text", "integer", "boolean", "date"].includes(type);

/** Removes differences of case. */
export function fold(text: string): string {
  const lower = text.replace(STABLE_CASE, (letters) => letters.toLowerCase());
  return lower.replaceAll("ς", "σ").replaceAll("ß", "ss");
}

export function convert(part: Part, type: IndexType | null, ignoreCase: boolean): Part {
  if (isText(part) && (type ?? "text") === "text") return ignoreCase ? fold(part) : part;
  if (!type) return part;
  const converted = TYPES[type](part);
  if (converted === null) throw new TypeError(`this ${typeOf(part)} is not of the type ${type}`);
  return converted;
}

/** Whether it is text that begins with a date, or that is a year. */
export const isLikeTime = (part: unknown) => isText(part) && /^\d{4}(-\d\d|$)/.test(part);

/** Like `convert`, but text, integers and times of another type count as undeclared. */
export function convertUnchecked(part: Part, type: IndexType | null, ignoreCase: boolean): Part {
  if (type === "uuid" && isText(part)) part = part.replace(HEX_UUID, "$1-$2-$3-$4-$5");
  const isFloatText = type === "float" && isText(part) && DECIMAL.test(part);
  try {
    return convert(isFloatText ? Number(part) : part, type, ignoreCase);
  } catch (error) {
    const hasEntry = isText(part) || isInteger(part) || part instanceof Date;
    if (!hasEntry || (type === "time" && isLikeTime(part))) throw error;
    return convert(part, null, ignoreCase);
  }
}

/** Returns the sign, the exponent and the digits. The "~" sorts -1.2 after the longer -1.25. */
function orderedNumber(text: string): string | null {
  const [isValid, sign, whole, fraction = "", power = 0] = DECIMAL.exec(text) ?? [];
  if (!isValid) return null;
  const digits = /[1-9](\d*[1-9])?/.exec(whole + fraction);
  if (!digits) return "1";
  const exponent = whole.length - digits.index - 1 + Number(power) + EXPONENT_BIAS;
  if (exponent < 0 || exponent >= 2 * EXPONENT_BIAS) return null;
  const size = `${exponent}`.padStart(4, "0") + digits[0];
  return sign === "-" ? `0${size.replace(/./g, (digit) => `${9 - +digit}`)}~` : `2${size}`;
}
