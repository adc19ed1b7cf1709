// JSON in the form that Python uses. A value that would be read back as another one is refused.
import { isUtf8 } from "node:buffer";

const ADVICE: Record<string, string> = {
  BigInt: "store it as a number or as text",
  Date: "store its toISOString(), and let an index return new Date(text)",
  Map: "store Object.fromEntries(map)",
  Promise: "await it",
  Set: "store an array",
  Uint8Array: "store it as base64",
  Undefined: "store null",
};
const JSON_TYPES = ["Array", "Boolean", "Null", "Number", "Object", "String"];

/** Returns the built-in type, such as "Date". It is "Object" for instances of ordinary classes. */
export const typeOf = (value: unknown) => Object.prototype.toString.call(value).slice(8, -1);

/** Returns the bytes that `put` stores for a value. */
export function toJson(value: unknown): Buffer {
  if (value === undefined) throw unsupported("", "Undefined");
  return Buffer.from(JSON.stringify(value, refuseChanged));
}

/** Returns the value that `get` returns for these bytes. */
export function fromJson<T>(data: Buffer): T {
  if (!ArrayBuffer.isView(data)) throw new TypeError(`expected a Buffer, not ${typeOf(data)}`);
  if (!isUtf8(data)) throw new SyntaxError("the stored value is not JSON, because it is not UTF-8");
  return JSON.parse(Buffer.prototype.toString.call(data), refuseInexact);
}

/** `value` is already the result of `toJSON`, so the original comes from the parent, `this`. */
function refuseChanged(this: Record<string, unknown>, field: string, value: unknown): unknown {
  const original = this[field];
  // An omitted field is read as undefined again, but an element of an array would become null.
  if (original === undefined && !Array.isArray(this)) return undefined;
  const type = typeOf(original);
  if (!JSON_TYPES.includes(type)) throw unsupported(field, type);
  if (typeOf(value) !== type) throw unsupported(field, original?.constructor?.name ?? type);
  if (type === "Object" && isOpaque(value as object)) {
    throw new TypeError(
      `${place(field)} has no public fields, so it would be stored as {}: add toJSON`,
    );
  }
  return refuseInexact(field, value);
}

/** Whether the object is an instance of a class that shows its state only through methods. */
function isOpaque(value: object): boolean {
  for (const _ in value) return false;
  const kind = Object.getPrototypeOf(value);
  if (!kind || !Object.getPrototypeOf(kind)) return false;
  return Object.getOwnPropertyNames(kind).length > 1 || /#\w/.test(String(kind.constructor));
}

function refuseInexact(field: string, value: unknown): unknown {
  if (typeof value === "number" && !(Math.abs(value) <= Number.MAX_SAFE_INTEGER)) {
    throw new RangeError(`the number in ${place(field)} is NaN or beyond 2^53: store it as text`);
  }
  if (!field.isWellFormed() || (typeof value === "string" && !value.isWellFormed())) {
    throw new RangeError(`the text in ${place(field)} contains a lone surrogate`);
  }
  return value;
}

function unsupported(field: string, type: string): TypeError {
  const advice = ADVICE[type] ?? "convert it first";
  return new TypeError(`${place(field)} has the type ${type}, which JSON lacks: ${advice}`);
}

const place = (field: string) => (field ? JSON.stringify(field) : "the value");
