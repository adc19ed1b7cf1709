// The value of a cache entry: plain JSON, which every client can read, and then a line of notes.
// The notes have the shape of the parts that JSON lacks, such as the dates in the rows of a query.
// An instance of a class is stored as the result of its `toJSON`, or else as its own fields.
import { fromJson, toJson, typeOf } from "../../base/json.js";

export type Encoded = { data: Buffer; notes: Buffer };

/** What a cache returns for a value of the type `T`: its data, without classes and methods. */
export type Stored<T> = unknown extends T
  ? T
  : T extends Date | Buffer
    ? T
    : T extends { toJSON(...given: never[]): infer Json }
      ? // The models of some libraries declare only `object`, which would hide their fields.
        Parts<object extends Json ? T : Json>
      : Parts<T>;

type Parts<T> = T extends string | number | boolean | bigint
  ? T
  : T extends readonly unknown[]
    ? number extends T["length"]
      ? Stored<T[number]>[]
      : { [At in keyof T]: Stored<T[At]> }
    : { [Name in keyof T as Exclude<Name, Methods<T>>]: Stored<T[Name]> };

type Methods<T> = keyof {
  [Name in keyof T as IsFunction<T[Name]> extends true ? Name : never]: unknown;
};
type IsFunction<T> = unknown extends T
  ? false
  : [T] extends [null | undefined]
    ? false
    : [T] extends [((...given: never[]) => unknown) | undefined]
      ? true
      : false;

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

/** What has no shape stays as it is, so that `toJson` accepts or refuses it. */
function flatten(given: any): [unknown, Shape] {
  const hasJson = typeof given === "object" && typeof given?.toJSON === "function";
  const value =
    hasJson && typeOf(given) !== "Date" && !Buffer.isBuffer(given) ? given.toJSON() : given;
  if (value === undefined) return [null, "undefined"];
  if (typeof value === "bigint") return [`${value}`, "bigint"];
  if (Object.is(value, -0)) return [0, "-0"];
  if (typeof value !== "object" || !value) return [value, null];
  if (Buffer.isBuffer(value)) return [value.toString("base64"), "buffer"];
  if (Array.isArray(value)) {
    const parts = Array.from(value, (one) => flatten(one));
    const [plain, shapes] = [parts.map(([one]) => one), parts.map(([, shape]) => shape)];
    if (!shapes.some(Boolean)) return [plain, null];
    const isUniform = new Set(shapes.map((shape) => JSON.stringify(shape))).size === 1;
    return [plain, isUniform ? [shapes[0]] : shapes];
  }
  const type = typeOf(value);
  if (type === "Date" && !Number.isNaN(+value)) return [value.toISOString(), "date"];
  if (type !== "Object") return [value, null];
  const parts = Object.entries(value).map(([name, one]) => [name, ...flatten(one)] as const);
  const shapes = parts.filter(([, , shape]) => shape).map(([name, , shape]) => [name, shape]);
  const fields = parts.filter(([, , shape]) => shape !== "undefined");
  // `toJson` refuses an instance that has only private fields.
  const plain = parts.length ? Object.fromEntries(fields) : value;
  // The rows of node:sqlite have no prototype.
  const isBare = !Object.getPrototypeOf(value) || undefined;
  return [plain, shapes.length || isBare ? { fields: Object.fromEntries(shapes), isBare } : null];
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
