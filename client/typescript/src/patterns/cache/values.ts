// The value of a cache entry: plain JSON, which every client can read, and then a line of notes.
// The notes have the shape of the parts that JSON lacks, such as the dates in the rows of a query.
import { isDeepStrictEqual } from "node:util";
import { fromJson, toJson, typeOf } from "../../base/json.js";

export type Encoded = { data: Buffer; notes: Buffer };

const READERS = {
  date: (text: string) => new Date(text),
  bigint: (text: string) => BigInt(text),
  buffer: (text: string) => Buffer.from(text, "base64"),
  undefined: () => undefined,
  "-0": () => -0,
};

/** Null is plain JSON. In an array, a single shape stands for all items. */
type Shape =
  null | keyof typeof READERS | Shape[] | { fields: Record<string, Shape>; isBare?: true };

const NO_NOTES = Buffer.alloc(0);

export function encodeValue(value: unknown): Encoded {
  const [plain, shape] = flatten(value);
  const notes = shape ? Buffer.from(`\n${JSON.stringify({ js: shape })}`) : NO_NOTES;
  return { data: toJson(plain), notes };
}

export function decodeValue<T>({ data, notes }: Encoded): T {
  return restore(fromJson(data), notes.length ? fromJson<{ js?: Shape }>(notes).js : null);
}

/** Whether a hit would equal the value. */
export function isExact(encoded: Encoded, value: unknown): boolean {
  const hit = decodeValue(encoded);
  return isDeepStrictEqual(hit, value, { skipPrototype: true }) && hasSameClasses(hit, value);
}

/** Compares names, because Jest gives a program another `Object` and `Array` than `fetch` uses. */
function hasSameClasses(hit: any, value: any): boolean {
  if (typeof hit !== "object" || !hit || Buffer.isBuffer(hit)) return true;
  const classOf = (one: object) => Object.getPrototypeOf(one)?.constructor?.name;
  // With fake timers, the hit or the value has the subclass ClockDate. Neo4j has another Date.
  if (typeOf(value) === "Date" && ["Date", "ClockDate"].includes(classOf(value))) return true;
  return (
    classOf(hit) === classOf(value) &&
    Object.keys(hit).every((name) => hasSameClasses(hit[name], value[name]))
  );
}

/** What has no shape stays as it is, so that `toJson` converts or refuses it. */
function flatten(value: any): [unknown, Shape] {
  if (typeof value === "bigint") return [`${value}`, "bigint"];
  if (Object.is(value, -0)) return [0, "-0"];
  if (typeof value !== "object" || !value) return [value, null];
  if (Buffer.isBuffer(value)) return [value.toString("base64"), "buffer"];
  if (Array.isArray(value)) {
    const parts = Array.from(value, flatten);
    const shapes = parts.map(([, shape]) => shape);
    if (!shapes.some(Boolean)) return [value, null];
    const isUniform = new Set(shapes.map((shape) => JSON.stringify(shape))).size === 1;
    return [parts.map(([plain]) => plain), isUniform ? [shapes[0]] : shapes];
  }
  const type = typeOf(value);
  if (type === "Date" && !Number.isNaN(+value)) return [value.toISOString(), "date"];
  if (type !== "Object" || typeof value.toJSON === "function") return [value, null];
  const parts = Object.entries(value).map(
    ([name, one]) => [name, one === undefined ? [one, "undefined"] : flatten(one)] as const,
  );
  const shapes = parts.filter(([, [, shape]]) => shape).map(([name, [, shape]]) => [name, shape]);
  // The rows of node:sqlite have no prototype.
  const isBare = !Object.getPrototypeOf(value) || undefined;
  if (!shapes.length && !isBare) return [value, null];
  const plain = Object.fromEntries(parts.map(([name, [one]]) => [name, one]));
  return [plain, { fields: Object.fromEntries(shapes), isBare }];
}

function restore(plain: any, shape?: Shape): any {
  if (!shape) return plain;
  if (typeof shape === "string") return READERS[shape](plain);
  if (Array.isArray(shape)) {
    return plain.map((one: unknown, i: number) => restore(one, shape[shape.length > 1 ? i : 0]));
  }
  const fields = Object.entries(shape.fields).map(([name, one]) => [
    name,
    restore(plain[name], one),
  ]);
  const value = { ...plain, ...Object.fromEntries(fields) };
  return shape.isBare ? Object.setPrototypeOf(value, null) : value;
}
