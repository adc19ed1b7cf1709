// Checks arguments. A value of a wrong type is a TypeError, and one outside its range a RangeError.
import { typeOf } from "./json.js";

export function wrongType(expected: string, given: unknown): TypeError {
  const advice = typeOf(given) === "Promise" ? ": await it" : "";
  return new TypeError(`expected ${expected}, not ${typeOf(given)}${advice}`);
}

/** Throws if the value is wrong. The type of its parameter is the type of the option. */
type Check<T> = ((value: T) => unknown) & { presence?: "required" | "defined" };
type Fields = Record<string, Check<any>>;
type Needed = { presence: "required" };
type Values<F extends Fields> = {
  [K in keyof F as F[K] extends Needed ? K : never]: Parameters<F[K]>[0];
} & { [K in keyof F as F[K] extends Needed ? never : K]?: Parameters<F[K]>[0] | Unset<F[K]> };
/** With `exactOptionalPropertyTypes`, an option accepts `undefined` only if its type says so. */
type Unset<C> = C extends { presence: "defined" } ? never : undefined;

export type OptionsOf<Declared extends { fields: Fields }> = Values<Declared["fields"]>;
/** The last arguments of a call: its options, or what `map` and `forEach` add to an element. */
export type Rest<T> = [options?: T] | [index: number, all: readonly unknown[]];

/** For a call with further positional arguments: leaves out what `map` and `forEach` add. */
export const withoutIndex = <T extends unknown[]>(rest: T) =>
  ((rest[1] as any)?.forEach ? [] : rest) as T;

export const required = <T>(check: Check<T>) =>
  Object.assign((value: T) => check(value), { presence: "required" as const });

/** For a condition or a selection, which `undefined` must not remove. */
export const defined = <T>(check: Check<T>) =>
  Object.assign((value: T) => check(value), { presence: "defined" as const });

/** Declares an object of options. The result checks such an object, and returns it. */
export function options<F extends Fields>(fields: F) {
  const needed = Object.keys(fields).filter((name) => fields[name].presence === "required");
  const check = (...rest: Rest<Values<F>>): Values<F> => {
    const [first, second] = rest as any[];
    const isElement = Array.isArray(second) ? typeof first === "number" : second?.has?.(first);
    if (!isElement && second !== undefined) throw new TypeError("the call has too many arguments");
    const given = isElement ? {} : (first ?? {});
    if (typeOf(given) !== "Object" || given instanceof EventTarget) {
      throw new TypeError(`the options must be an object, not ${typeOf(given)}`);
    }
    for (const name of needed) checkOption(name, fields[name], given[name]);
    for (const name in given) {
      const field = Object.hasOwn(fields, name) ? fields[name] : undefined;
      if (given[name] === undefined && field?.presence !== "defined") continue;
      if (!field) {
        const known = Object.keys(fields).join(", ");
        throw new TypeError(`unknown option ${JSON.stringify(name)}: use ${known}`);
      }
      checkOption(name, field, given[name]);
    }
    return given;
  };
  return Object.assign(check, { fields });
}

const YEAR_MS = 365 * 24 * 3600 * 1000;
/** Shorter durations are not compared with the clock. */
const MIN_UNIX_MS = 1e12;

/**
 * Each option in milliseconds is a duration. One within a year of the present time is almost certainly
 * a point in time. Whole years pass, so that a constant for "forever" does not fail when its time comes.
 */
function refuseUnixTime(ms: number): void {
  if (Math.abs(ms - Date.now()) < YEAR_MS && ms % YEAR_MS) {
    throw new RangeError(`${ms} is a Unix time: give a duration, such as expiresAt - Date.now()`);
  }
}

function checkOption(name: string, check: Check<unknown>, value: unknown): void {
  try {
    if (typeof value === "number" && value > MIN_UNIX_MS && name.endsWith("Ms")) {
      refuseUnixTime(value);
    }
    check(value);
  } catch (error) {
    (error as Error).message = `the option "${name}": ${(error as Error).message}`;
    throw error;
  }
}

/** Returns a check that accepts the values for which `isRight` is true. */
export const expecting =
  <T>(expected: string, isRight: (value: any) => unknown) =>
  (value: T): T => {
    if (!isRight(value)) throw wrongType(expected, value);
    return value;
  };

export const boolean = expecting<boolean>("a boolean", (value) => typeof value === "boolean");
export const text = expecting<string>("text", (value) => typeof value === "string");
export const callable = expecting<(...given: any[]) => unknown>(
  "a function",
  (value) => typeof value === "function",
);

export const choice =
  <T extends string>(...known: T[]) =>
  (given: T): T =>
    checkChoice("value", given, known);

export function checkChoice<T extends string>(what: string, given: T, known: string[]): T {
  if (known.includes(given)) return given;
  const shown = typeof given === "string" ? JSON.stringify(given) : typeOf(given);
  throw new TypeError(`unknown ${what} ${shown}: use ${known.join(", ")}`);
}

export function checkText(text: string, what: string): string {
  if (typeof text === "string") return text;
  const error = wrongType(`text as ${what}`, text);
  if (["number", "bigint"].includes(typeof text)) error.message += ": use String()";
  throw error;
}

function atLeast(least: number, expected: string) {
  return (number: number): bigint => {
    if (typeof number !== "number") throw wrongType(expected, number);
    if (Number.isSafeInteger(number) && number >= least) return BigInt(number);
    throw new RangeError(`expected ${expected}, not ${number}`);
  };
}

export const integer = atLeast(-Infinity, "an integer below 2^53");
export const nonNegative = atLeast(0, "an integer from 0");
/** Converts a TTL or a limit. With 0, a record would never expire, and a limit would allow nothing. */
export const positive = atLeast(1, "a positive integer");

export const int64 = (number: bigint | number) =>
  typeof number === "bigint" ? number : integer(number);

/** Converts a revision, or its text from JSON. `BigInt` alone would turn empty text into 0. */
export function revisionOf(given: bigint | string): bigint {
  const isScalar = ["bigint", "number", "string"].includes(typeof given);
  if (isScalar && /^\d{1,18}$/.test(`${given}`)) return BigInt(given);
  const error = wrongType("a revision", given);
  if (given === undefined) error.message += ": an absent key has 0n, as in `old?.revision ?? 0n`";
  throw error;
}

/** Unlike a TTL, a timeout can have a fraction, or be Infinity. */
export function timeout(ms: number): void {
  if (typeof ms !== "number") throw wrongType("a positive number", ms);
  if (!(ms > 0)) throw new TypeError(`expected a positive number, not ${ms}`);
}

/** The options of each call that uses the cluster. */
export const CALL = options({
  /** The time for the call with all its steps and retries. The default is that of the client. */
  timeoutMs: timeout,
  /** Ends the call with an error whose name is "AbortError". */
  signal: expecting<AbortSignal>("an AbortSignal", (signal) => signal?.addEventListener),
});
export type CallOptions = OptionsOf<typeof CALL>;

const BYTES = new Set("key value metadata start end prefix indexValue companionKey".split(" "));

/** Throws for what `create` of the protocol has left out of its `message`, or would send wrongly. */
export function checkMessage(given: any, message: any, path: string): void {
  const isList = Array.isArray(message);
  if (isList ? !Array.isArray(given) : typeOf(given) !== "Object") {
    throw wrongType(`${isList ? "an array" : "an object"} as ${path}`, given);
  }
  for (const name in given) {
    const value = given[name];
    if (value == null) continue;
    if (!Object.hasOwn(message, name)) {
      throw new TypeError(
        `unknown field "${name}" in ${path}: use ${Object.keys(message).join(", ")}`,
      );
    }
    if (BYTES.has(name) || path === "values" || (path === "adjustment" && name === "id")) {
      if (!ArrayBuffer.isView(value)) throw wrongType(`a Buffer as "${name}" of ${path}`, value);
    } else if (typeof message[name] === "object") {
      checkMessage(value, message[name], isList ? path : name);
    }
  }
}

export const isIterable = (given: unknown): given is Iterable<unknown> =>
  Symbol.iterator in Object(given);

/** Returns keys or tags as an array. Text is one of them, and not a list of its characters. */
export function listOf(given: Iterable<string>, what: string): string[] {
  if (!isIterable(given)) throw wrongType(`an array of ${what}s`, given);
  const all = typeof given === "string" ? [given] : [...given];
  return all.map((one) => checkText(one, `a ${what}`));
}

type Pair = readonly [string, unknown];
export type Items = Record<string, unknown> | Map<string, unknown> | Iterable<Pair>;

/** Returns each key once, with its last value. */
export function pairsOf(items: Items): [string, unknown][] {
  if (!isIterable(items)) {
    if (typeOf(items) === "Object" && !(Symbol.asyncIterator in items))
      return Object.entries(items);
    throw wrongType("an object, a Map or an array of pairs", items);
  }
  const pairs = [...items];
  if (pairs.every((pair) => Array.isArray(pair) && pair.length === 2)) return [...new Map(pairs)];
  throw new TypeError("each of the items must be a pair [key, value]");
}
