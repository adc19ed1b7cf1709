// The definition of an index, its stored form, and the entries that follow from it.
import { isDeepStrictEqual } from "node:util";
import { typeOf } from "../../base/json.js";
import { checkType, convert, convertUnchecked, type IndexType, isPlain } from "./index-types.js";
import {
  distinct,
  type IndexValue,
  type Part,
  RFC_3339,
  StoredTime,
} from "../shared/index-values.js";

export interface Declaration {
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
  gaps?: boolean | null;
  not_null?: boolean | null;
  misread_model?: string | null;
  codec?: string | StoredDefinition | null;
};

export type Definition = ReturnType<typeof parse>;

/** A client that does not know a wrapper cannot compute the index, and refuses to write. */
const WRAPPER = "@0.7.0";
const WRAPPER_OF_NULLS = "@0.13.0";

const contentOf = ({ codec }: StoredDefinition) =>
  (typeof codec === "object" && codec) || undefined;

/** Returns the definition with further members beside its real `fields`. */
export function amended(stored: StoredDefinition, change: StoredDefinition): StoredDefinition {
  const content = contentOf(stored);
  return { ...stored, ...(content ? { codec: amended(content, change) } : change) };
}

export function parse(stored: StoredDefinition) {
  const outer = contentOf(stored) ?? stored;
  const hasNulls = outer.fields?.[0] === WRAPPER_OF_NULLS;
  const body = hasNulls ? contentOf(outer)! : outer;
  const types = body.types ?? body.fields?.map(() => null) ?? [];
  const json = body.misread_model ? (body.json ?? body.unproven) : body.json;
  const isOlder = (body.fields?.length ?? 0) > 1 && !hasNulls && !body.not_null;
  const isTime = (i: number) => json?.[i]?.time || json?.[i]?.hidden_time;
  return {
    unique: Boolean(stored.unique),
    complete: Boolean(stored.complete),
    isNew: !stored.complete && !stored.was_complete,
    fields: body.fields ?? null,
    types: types.map((type, i): IndexType | null => (isTime(i) ? "time" : type)),
    ignoreCase: Boolean(body.ignore_case),
    json,
    unproven: body.unproven,
    /** Whether a record with null in a later field can lack its entry. */
    mayHaveGaps: Boolean(body.gaps) || isOlder,
    /** Whether no declaration says where the fields are stored, as in a catalog of 0.5.0. */
    isOpen: Boolean(body.fields && !json && !body.codec),
  };
}

/** Returns what a new catalog stores for the index. */
export function declare<T>(index: Index<T> | FieldIndex): StoredDefinition {
  const { fields, unique = false, types = [], ignoreCase, values } = index;
  if (!values) {
    const areNames = Array.isArray(fields) && fields.every((one) => typeof one === "string");
    if (!areNames || !fields.length) throw new TypeError("an index needs an array of fields");
  }
  if (typeOf(types) !== "Array" || (fields && types.length && types.length !== fields.length)) {
    throw new TypeError("the types of an index must be an array, with one type for each field");
  }
  types.forEach(checkType);
  const source = (key: string, i: number) => ({
    key,
    time: types[i] === "time" || undefined,
    // Without `mixed`, this would be the older form, in which a nested float can lack its entry.
    mixed: (key.includes(".") && !types[i]) || undefined,
  });
  const isDeclared = !values || ignoreCase || types.some(Boolean);
  const body = {
    fields,
    json: isDeclared ? fields?.map(source) : undefined,
    types: types.some(Boolean) ? types : undefined,
    ignore_case: ignoreCase || undefined,
  };
  const hasNulls = (fields?.length ?? 0) > 1;
  const codec = hasNulls ? { fields: [WRAPPER_OF_NULLS], codec: body } : body;
  const isWrapped =
    hasNulls ||
    ignoreCase ||
    body.json?.some(({ key }) => key.includes(".")) ||
    types.some((type) => !isPlain(type) && !(type === "time" && body.json));
  return { unique, complete: true, ...(isWrapped ? { fields: [WRAPPER], codec } : body) };
}

/** Whether `own` is the stored index. It may omit types, and add those that only check. */
export function fits(own: Definition, stored: Definition): boolean {
  const hasKeys =
    own.fields?.length === stored.json?.length &&
    stored.json?.every(({ key, alias }, i) => [key, alias].includes(own.fields![i]));
  return (
    (hasKeys || isDeepStrictEqual(own.fields, stored.fields)) &&
    own.ignoreCase === stored.ignoreCase &&
    own.types.every((one, i) => (one && stored.types[i] ? one === stored.types[i] : isPlain(one)))
  );
}

export const describe = ({ fields, json, unique, types, ignoreCase }: Definition) =>
  JSON.stringify({
    fields: json?.map((one) => one.alias ?? one.key) ?? fields,
    unique,
    types,
    ignoreCase,
  });

/** Returns the stored values of a record. `own` is the index of a program that defines it. */
export function valuesOf<T>(index: Definition, record: T, own?: Index<T> | FieldIndex): Buffer[] {
  const indexed = readValues(index, record, own);
  // A record of JSON has no model, so the type checks each field unless it is mixed.
  const types = index.json?.map((one, i) => (one.mixed ? null : index.types[i]));
  const checked = types ? { types: types.map((type, i) => type ?? own?.types?.[i] ?? null) } : own;
  return distinct(indexed.map((one) => converted(index, one, checked)));
}

export const hasNull = (value: unknown) => Array.isArray(value) && value.some((one) => one == null);

function readValues<T>(index: Definition, record: T, own?: Index<T> | FieldIndex): IndexValue[] {
  const isObject = typeOf(record) === "Object";
  let values: unknown[];
  if (index.json) {
    const found = index.json.map((one) => (isObject ? readSource(record, one) : null));
    const hidden = index.unique && index.json.find((one) => isHidden(record, one.alias ?? one.key));
    if (hidden) throw new TypeError(`the flat key "${hidden.key}" hides the nested field`);
    if (found[0] == null) return [];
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
  return values.filter((one) => (Array.isArray(one) ? one[0] : one) != null) as IndexValue[];
}

/** Whether a type of the catalog only selects the encoding, because the program omits it. */
export const isUnchecked = (index: Definition, i: number, own?: Declaration) =>
  Boolean(own && index.fields && !own.types?.[i]);

const isTime = (text: unknown): text is string => typeof text === "string" && RFC_3339.test(text);

function mapParts(value: IndexValue, change: (part: Part, i: number) => Part): IndexValue {
  if (!Array.isArray(value)) return change(value, 0);
  return value.map((part, i) => (part == null ? null : change(part, i)));
}

export function converted(index: Definition, value: IndexValue, own?: Declaration): IndexValue {
  const { types, ignoreCase } = index;
  types.forEach(checkType);
  return mapParts(value, (part, i) =>
    (isUnchecked(index, i, own) ? convertUnchecked : convert)(part, types[i], ignoreCase),
  );
}

/** Whether the record has a key with a dot, and a nested field with another value. */
function isHidden(record: unknown, path: string): boolean {
  if (!path.includes(".") || !Object.hasOwn(Object(record), path)) return false;
  const { [path]: flat, ...others } = record as Record<string, unknown>;
  const nested = read(others, path);
  return nested != null && !isDeepStrictEqual(nested, flat);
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
  const found = read(record, path, [source.default, ...(source.inner_defaults ?? [])]);
  const isRequired = found === source.default && typeOf(found) === "Object";
  if (isRequired) throw new TypeError(`each record needs the key "${path}"`);
  return found;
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
