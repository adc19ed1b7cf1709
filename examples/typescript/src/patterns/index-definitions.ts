// The definition of an index, its stored form, and the entries and bounds that follow from it.
import { isDeepStrictEqual } from "node:util";
import { checkOptions, warn } from "../arguments.js";
import { typeOf } from "../json.js";
import {
  checkType,
  convert,
  convertUnchecked,
  fold,
  type IndexType,
  isLikeTime,
  isPlain,
} from "./index-types.js";
import {
  distinct,
  type IndexRange,
  indexRange,
  type IndexValue,
  indexValue,
  type Part,
  RFC_3339,
  StoredTime,
} from "./index-values.js";

interface Declaration {
  /** The type of each field, or of each part of a value. Null leaves one undeclared. */
  types?: readonly (IndexType | null)[];
  /** Compares text without regard to case, also in searches. */
  ignoreCase?: boolean;
}

/** An index that every program can maintain. */
export interface FieldIndex extends Declaration {
  /** A dot leads to a nested field. */
  fields: readonly string[];
  unique?: boolean;
  values?: undefined;
}

/** An index whose values a function computes. */
export interface Index<T> extends Declaration {
  /** Null, unless `values` returns exactly the content of these fields. */
  fields: string[] | null;
  unique: boolean;
  /** Returns all values by which the record is found. Null and undefined are left out. */
  values(record: T): (IndexValue | null | undefined)[];
}

export type Indexes<T> = Record<string, Index<T> | FieldIndex>;

type Source = {
  key: string;
  alias?: string | null;
  time?: boolean | null;
  hidden_time?: boolean | null;
  mixed?: boolean | null;
  default?: unknown;
  inner_defaults?: unknown[];
};

/** Members that are null or false can be absent. */
export type StoredDefinition = {
  fields?: readonly string[] | null;
  unique?: boolean;
  complete?: boolean;
  was_complete?: boolean;
  types?: readonly (IndexType | null)[] | null;
  ignore_case?: boolean;
  json?: Source[] | null;
  unproven?: Source[] | null;
  misread_model?: string | null;
  codec?: string | StoredDefinition | null;
};

export type Definition = ReturnType<typeof parse>;

export function parse(stored: StoredDefinition) {
  const body = stored.codec && typeof stored.codec === "object" ? stored.codec : stored;
  const types = body.types ?? body.fields?.map(() => null) ?? [];
  const json = body.misread_model ? (body.json ?? body.unproven) : body.json;
  const isTime = (i: number) => body.json?.[i]?.time || body.json?.[i]?.hidden_time;
  return {
    unique: Boolean(stored.unique),
    complete: Boolean(stored.complete),
    isNew: !stored.complete && !stored.was_complete,
    fields: body.fields ?? null,
    types: types.map((type, i): IndexType | null => (isTime(i) ? "time" : type)),
    ignoreCase: Boolean(body.ignore_case),
    json,
    unproven: body.unproven,
    /** Whether no declaration says where the fields are stored, as in a catalog of 0.5.0. */
    isOpen: Boolean(body.fields && !json && !body.codec),
  };
}

/** Returns what a new catalog stores for the index. */
export function declare<T>(index: Index<T> | FieldIndex): StoredDefinition {
  const { fields, unique = false, types = [], ignoreCase, values } = index;
  if (!values) {
    checkOptions(index, ["fields", "unique", "types", "ignoreCase"]);
    const areNames = Array.isArray(fields) && fields.every((one) => typeof one === "string");
    if (!areNames || !fields.length) throw new TypeError("an index needs an array of fields");
  }
  if (typeOf(types) !== "Array" || (fields && types.length && types.length !== fields.length)) {
    throw new TypeError("the types of an index must be an array, with one type for each field");
  }
  types.forEach(checkType);
  const source = (key: string, i: number) => (types[i] === "time" ? { key, time: true } : { key });
  const isDeclared = !values || ignoreCase || types.some(Boolean);
  const body = {
    fields,
    json: isDeclared ? fields?.map(source) : undefined,
    types: types.some(Boolean) ? types : undefined,
    ignore_case: ignoreCase || undefined,
  };
  // Version 0.6.0 would compute wrong entries for these. It refuses to write instead.
  const isWrapped =
    ignoreCase ||
    body.json?.some(({ key }) => key.includes(".")) ||
    types.some((type) => !isPlain(type) && !(type === "time" && body.json));
  return { unique, complete: true, ...(isWrapped ? { fields: ["@0.7.0"], codec: body } : body) };
}

/** Whether `own` is the stored index. It may omit types, and add those that only check. */
export function fits(own: Definition, stored: Definition): boolean {
  return (
    isDeepStrictEqual([own.fields, own.ignoreCase], [stored.fields, stored.ignoreCase]) &&
    own.types.every((one, i) => (one && stored.types[i] ? one === stored.types[i] : isPlain(one)))
  );
}

export const describe = ({ fields, unique, types, ignoreCase }: Definition) =>
  JSON.stringify({ fields, unique, types, ignoreCase });

/** Returns the stored values of a record. `own` is the index of a program that defines it. */
export function valuesOf<T>(index: Definition, record: T, own?: Index<T> | FieldIndex): Buffer[] {
  const isObject = typeOf(record) === "Object";
  let values: unknown[];
  if (index.json) {
    const found = index.json.map((one) => (isObject ? readSource(record, one) : null));
    if (found.some((one) => one == null)) return [];
    values = found.length > 1 ? [found] : found.flat();
    if (found.length === 1 && values.some(Array.isArray)) throw new TypeError("a list has a list");
  } else if (own?.values) {
    // A Date has no microseconds, but the text from which it was made can have them.
    const texts = index.fields?.map((key) => [read(record, key)].flat().filter(isTime)) ?? [];
    const exact = (part: Part, i: number) => {
      const text = part instanceof Date && texts[i]?.find((one) => Date.parse(one) === +part);
      return text ? new StoredTime(text) : part;
    };
    values = own.values(record).map((value) => value && mapParts(value, exact));
  } else {
    throw new TypeError("only its own program can read its values");
  }
  // Python refuses null in a list, but `values` of a program may contain it.
  if (!own?.values && values.includes(null)) throw new TypeError("a list contains null");
  const indexed = values.filter((one) => one != null && !isLeftOut(index, one)) as IndexValue[];
  // A record of JSON has no model, so the type checks each field unless it is mixed.
  const types = index.json?.map((one, i) => (one.mixed ? null : index.types[i]));
  const checked = types ? { types: types.map((type, i) => type ?? own?.types?.[i] ?? null) } : own;
  return distinct(indexed.map((one) => converted(index, one, checked)));
}

/** Version 0.6.0 ignored nested fields, so its programs can have floats in them. */
function isLeftOut({ fields, types, json }: Definition, value: unknown): boolean {
  const isFloat = (part: unknown) => typeof part === "number" && !Number.isInteger(part);
  const parts = [value].flat();
  const isUndeclared = (i: number) => !types[i] && !json?.[i]?.mixed;
  const field = fields?.find((one, i) => one.includes(".") && isUndeclared(i) && isFloat(parts[i]));
  if (field) warn(`the index on "${field}" leaves out floats: add an index with the type "float"`);
  return Boolean(field);
}

/** Whether a type of the catalog only selects the encoding, because the program omits it. */
const isUnchecked = (index: Definition, i: number, own?: Declaration) =>
  Boolean(own && index.fields && !own.types?.[i]);

/** Returns the stored value or range of a search. */
export function selection(index: Definition, wanted: IndexValue | IndexRange, own?: Declaration) {
  const bound = (value: IndexValue) => {
    for (const [i, part] of [value].flat().entries()) {
      const isNoDate = isUnchecked(index, i, own) ? isLikeTime(part) : !(part instanceof Date);
      if (index.types[i] === "time" && isNoDate) {
        throw new TypeError("it has times: search it with a Date");
      }
      if (index.types[i] !== "time" && index.json && part instanceof Date) {
        throw new TypeError('it has no times: search it with text, or declare the type "time"');
      }
    }
    return converted(index, value, own);
  };
  const start = (text: string) => {
    const type = index.types[0] ?? "text";
    // Other prefixes would mean a time, or match the stored form of a number.
    const isOnlyText = type === "time" ? !isLikeTime(text) : isPlain(type) || !/^\d/.test(text);
    if (!["text", "date", "uuid"].includes(type) && !(isOnlyText && isUnchecked(index, 0, own))) {
      throw new TypeError(`a ${type} has no prefix`);
    }
    return index.ignoreCase || type === "uuid" ? fold(text) : text;
  };
  if (typeOf(wanted) !== "Object") return { value: indexValue(bound(wanted as IndexValue)) };
  const range = { ...(wanted as IndexRange) };
  for (const side of ["start", "end"] as const) {
    if (range[side] != null && range[side] !== "") range[side] = bound(range[side]);
  }
  const { prefix } = range;
  if (prefix) range.prefix = typeof prefix === "string" ? start(prefix) : (bound(prefix) as Part[]);
  return { range: indexRange(range) };
}

const isTime = (text: unknown): text is string => typeof text === "string" && RFC_3339.test(text);

function mapParts(value: IndexValue, change: (part: Part, i: number) => Part): IndexValue {
  return Array.isArray(value) ? value.map(change) : change(value, 0);
}

function converted(index: Definition, value: IndexValue, own?: Declaration): IndexValue {
  const { types, ignoreCase } = index;
  types.forEach(checkType);
  return mapParts(value, (part, i) =>
    (isUnchecked(index, i, own) ? convertUnchecked : convert)(part, types[i], ignoreCase),
  );
}

/** Like a model, prefers the alias if a record has both keys. */
function readSource(record: unknown, source: Source): unknown {
  const { key, alias } = source;
  const has = (path: string) => {
    const absent = Symbol();
    const found = [read(record, path, Array(path.split(".").length).fill(absent))].flat();
    return !found.length || found.some((one) => one !== absent);
  };
  const path = alias && (has(alias) || !has(key)) ? alias : key;
  return read(record, path, [source.default, ...(source.inner_defaults ?? [])]);
}

/** Reads a field. A key with a dot in its name has priority over a nested field. */
function read(value: unknown, path: string, defaults: unknown[] = []): unknown {
  if (Array.isArray(value)) return value.flatMap((item) => read(item, path, defaults) ?? []);
  if (typeOf(value) !== "Object") return null;
  const members = value as Record<string, unknown>;
  if (Object.hasOwn(members, path)) return members[path];
  const [head, ...rest] = path.split(".");
  if (!Object.hasOwn(members, head)) return defaults[0];
  return read(members[head], rest.join("."), defaults.slice(1));
}
