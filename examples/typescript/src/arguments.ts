// Converts single arguments, and reports wrong ones. rules.ts builds on these functions.
import { typeOf } from "./json.js";

const warned = new Set<string>();

/** Warns once of each mistake, because it is usually repeated in each request. */
export function warn(message: string, mistake = message): void {
  if (!warned.has(mistake)) process.emitWarning(message, "KvorumWarning");
  warned.add(mistake);
}

export function wrongType(expected: string, given: unknown): TypeError {
  const advice = typeOf(given) === "Promise" ? ": await it" : "";
  return new TypeError(`expected ${expected}, not ${typeOf(given)}${advice}`);
}

export function checkText(text: string, what: string): string {
  if (typeof text === "string") return text;
  const error = wrongType(`text as ${what}`, text);
  if (["number", "bigint"].includes(typeof text)) error.message += ": use String()";
  throw error;
}

/** Throws for an option that is not `known`, because ignoring it would change the result. */
export function checkOptions<T extends object>(options: T, known: string[]): T {
  if (typeOf(options) !== "Object") {
    throw new TypeError(`the options must be an object, not ${typeOf(options)}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || known.includes(name)) continue;
    const advice = known.length ? `use ${known.join(", ")}` : "this call has none";
    throw new TypeError(`unknown option ${JSON.stringify(name)}: ${advice}`);
  }
  return options;
}

/** Returns no options for a number, which is the index that `map` passes. */
export function optionsOf<T extends object>(given: T | number | undefined): Partial<T> {
  return typeof given === "number" ? {} : (given ?? {});
}

export function integer(number: number): bigint {
  if (typeof number !== "number") throw wrongType("a number", number);
  if (Number.isSafeInteger(number)) return BigInt(number);
  throw new RangeError(`expected an integer below 2^53, not ${number}`);
}

/** Converts a TTL or a cost. With 0, a record would never expire, and a limit would allow all. */
export function positive(number: number): bigint {
  if (typeof number !== "number") throw wrongType("a positive integer", number);
  if (Number.isSafeInteger(number) && number > 0) return BigInt(number);
  throw new RangeError(`expected a positive integer, not ${number}`);
}

export function checkChoice<T extends string>(what: string, given: T, known: string[]): T {
  if (known.includes(given)) return given;
  const shown = typeof given === "string" ? JSON.stringify(given) : typeOf(given);
  throw new TypeError(`unknown ${what} ${shown}: use ${known.join(", ")}`);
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
  if (!isIterable(items)) return Object.entries(items);
  const pairs = [...items];
  if (pairs.every((pair) => Array.isArray(pair) && pair.length === 2)) return [...new Map(pairs)];
  throw new TypeError("each of the items must be a pair [key, value]");
}

/** Returns the ID as text, which is empty for an unknown user. As in Python, 42 is "42". */
export function userIdOf(user: unknown): string {
  if (!user) return user === 0 || user === 0n ? "0" : "";
  // An ID of a database driver has its own text. All other objects would be the same user.
  const hasText = typeof user.toString === "function" && user.toString !== {}.toString;
  if (hasText) return `${user}`;
  warn("the user is an object, and counts as unknown: call evaluate(flag, userId, attributes)");
  return "";
}
