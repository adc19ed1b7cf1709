// The rules for single arguments. signatures.ts says which rule each argument of a call follows.
//
// A value of a wrong type is a TypeError, and a number outside its range is a RangeError. A wrong
// value with which a call still works is only a warning, because programs can contain it.
import { checkChoice, checkText, integer, isIterable, positive, wrongType } from "./arguments.js";
import { toJson, typeOf } from "./json.js";

export interface Rule {
  /** Throws if the value is wrong. It can return a further rule, which then applies too. */
  check(value: any): Rule | void;
  /** Whether the call works with this wrong value. */
  tolerates?(value: any): boolean;
  /** The rules for the properties of an object. */
  fields?: Record<string, Rule>;
  /** What the call does with other properties. Without this field, the call checks them itself. */
  others?: "refused" | "ignored";
  /** The rule for each element of an array, or for each value of an object. */
  each?: Rule;
}

export const isObject = (value: unknown) =>
  Object.prototype.toString.call(value) === "[object Object]";

/** Returns a rule that accepts the values for which `isRight` is true. */
export function expecting(expected: string, isRight: (value: any) => unknown): Rule {
  return {
    check(value) {
      if (!isRight(value)) throw wrongType(expected, value);
    },
  };
}

/** Returns a rule that accepts the values which a function can convert. */
export const converting = (convert: (value: any) => unknown): Rule => ({
  check: (value) => void convert(value),
});

/** Each of these three rules also accepts the values that stand for an omitted argument. */
export const optional = (rule: Rule): Rule => ({ check: (v) => (v === undefined ? v : rule) });
export const nullable = (rule: Rule): Rule => ({ check: (v) => (v == null ? undefined : rule) });
export const orFalsy = (rule: Rule): Rule => ({ check: (v) => (v ? rule : undefined) });

/** Makes wrong values a warning: all of them, or those for which `tolerates` is true. */
export function tolerant(rule: Rule, tolerates: Rule["tolerates"] = () => true): Rule {
  return { ...rule, tolerates };
}

/** Makes a value that is no text a warning, if JavaScript can convert it. */
export function coerced(rule: Rule): Rule {
  return tolerant(rule, (value) =>
    accepts(
      converting((one) => `${one}`),
      value,
    ),
  );
}

/** Whether the value follows the rule, apart from its properties and elements. */
export function accepts(rule: Rule | void, value: unknown): boolean {
  try {
    while (rule) rule = rule.check(value);
    return true;
  } catch {
    return false;
  }
}

export const text = (what: string) => converting((value) => checkText(value, what));

export const choice = (what: string, known: string[]) =>
  converting((value) => checkChoice(what, value, known));

export function options(fields: Record<string, Rule>, others?: Rule["others"]): Rule {
  const check = (value: unknown) => {
    if (!isObject(value))
      throw new TypeError(`the options must be an object, not ${typeOf(value)}`);
  };
  return { check, fields, others };
}

/** An iterable or one text. An iterator can be read only once, so the call checks its elements. */
export function texts(what: string): Rule {
  const array = { check() {}, each: text(`a ${what}`) };
  return {
    check(value) {
      if (!isIterable(value)) throw wrongType(`an array of ${what}s`, value);
      return Array.isArray(value) || ArrayBuffer.isView(value) ? array : undefined;
    },
  };
}

export const ANYTHING: Rule = { check() {} };
export const TEXT = expecting("text", (value) => typeof value === "string");
export const BYTES = expecting("a Buffer", ArrayBuffer.isView);
export const FUNCTION = expecting("a function", (value) => typeof value === "function");
export const OBJECT = expecting("an object", isObject);
export const BOOLEAN = expecting("a boolean", (value) => typeof value === "boolean");
export const INTEGER = converting(integer);
export const POSITIVE = converting(positive);

/** Any value counts as true or false, but the text "false" is true. */
export const SWITCH = orFalsy(tolerant(expecting("a boolean", (v) => v === true || v === 1)));

/** Only the outer type. Encoding the value checks its fields, and names a wrong one. */
export const JSON_VALUE = converting((value) => {
  if (typeof value !== "string" && !Array.isArray(value) && !isObject(value)) toJson(value);
});

/** A number, or text that contains one. */
export const NUMERIC = converting((value) => {
  if (value != null && typeof value !== "bigint" && !Number.isNaN(Number(value))) return;
  if (typeof value === "number") throw new RangeError("expected a number, not NaN");
  throw wrongType("a number", value);
});

/** Whatever `BigInt` converts, such as the text of a revision from JSON. */
export const INT64 = converting((value) => {
  try {
    if (typeof value !== "bigint") BigInt(value);
  } catch {
    if (typeof value === "number") throw new RangeError(`expected an integer, not ${value}`);
    throw wrongType("an integer", value);
  }
});

/** The protocol leaves out an empty field, whatever its type is. */
const BYTES_FIELD = expecting("a Buffer", (v) => v.byteLength !== undefined || v.length === 0);
const INT32_FIELD = expecting(
  "an integer of 32 bits",
  (v) => ["number", "string"].includes(typeof v) && Number(v) === (Number(v) | 0),
);

/** Returns the rule for a message of the protocol. `sample` has a value in each of its fields. */
export function message(sample: unknown): Rule {
  if (ArrayBuffer.isView(sample)) return BYTES_FIELD;
  if (Array.isArray(sample))
    return { ...expecting("an array", Array.isArray), each: message(sample[0]) };
  if (isObject(sample)) {
    const fields = Object.entries(sample as object).map(([name, one]) => [
      name,
      nullable(message(one)),
    ]);
    return {
      ...tolerant(OBJECT, (v) => v != null),
      fields: Object.fromEntries(fields),
      others: "ignored",
    };
  }
  const rules: Record<string, Rule> = {
    bigint: INT64,
    boolean: SWITCH,
    number: INT32_FIELD,
    string: coerced(TEXT),
  };
  return rules[typeof sample] ?? ANYTHING;
}
