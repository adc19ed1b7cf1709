// The catalog of a collection, which says what index entries every writer has to give a record.
// docs/patterns/protocol.md has its format and its rules.
import { isDeepStrictEqual } from "node:util";
import type { Kvorum } from "../client.js";
import { KvorumError } from "../connection.js";
import { checkName, entryOf, fromJson, prefixRange, toJson, utf8 } from "../encoding.js";
import type { IndexEntry, Record as StoredRecord } from "../generated/kvorumpb/v1/command.js";
import { typeOf } from "../json.js";
import { type IndexValue, indexValue, RFC_3339, StoredTime } from "./index-values.js";

export interface Index<T> {
  /** The fields of Python's `Index`, or null if it has a function. */
  fields: string[] | null;
  unique: boolean;
  /** Returns all values by which the record is found. Null and undefined are left out. */
  values(record: T): (IndexValue | null | undefined)[];
}

type Source = { key: string; time?: boolean | null; default?: unknown };
/** How the fields of an index are read. Without `json`, only a program that defines it can. */
type Rule = { json?: Source[] | null; codec?: string | null };
type Definition = Rule & { fields?: string[] | null; unique?: boolean; complete?: boolean };
type Definitions = Record<string, Definition>;
type Content = { indexes?: Definitions | null; reindexing?: { indexes?: Definitions } | null };

/** The rule of an index whose `values` are not the content of its fields. */
const BY_PROGRAM: Rule = { codec: "TypeScript" };

/** The catalog has changed, so the write must read it again. */
export class CatalogChanged extends Error {}

/** One version of the catalog, and the indexes of this program. */
export class Catalog<T> {
  /** The revision of its key, which each write checks. It is 0n if the key is absent. */
  readonly revision: bigint;
  private readonly content: Content;
  /** The indexes that every writer has to maintain. */
  private readonly binding = new Map<string, Definition>();
  /** The rules that this program has found out, for indexes that have none. */
  private readonly inferred = new Map<string, { rule: Rule; isGuess: boolean }>();

  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    private readonly indexes: Record<string, Index<T>>,
    record?: Pick<StoredRecord, "key" | "value" | "revision">,
  ) {
    this.revision = record?.revision ?? 0n;
    this.content = record ? entryOf<Content>(record).value : {};
    if (typeOf(this.content) !== "Object") throw new TypeError(`${record!.key} is not a catalog`);
    const stored = new Map(Object.entries(this.content.indexes ?? {}));
    for (const [index, one] of stored) if (one.complete) this.binding.set(index, one);
    for (const [index, building] of Object.entries(this.content.reindexing?.indexes ?? {})) {
      const known = stored.get(index);
      const isSame = known && haveSameFields(known, building) && !known.unique === !building.unique;
      this.binding.set(index, isSame ? known : { ...building, complete: false });
    }
  }

  /** Reads the catalog. Creates it if the collection is new. */
  static async read<T>(kv: Kvorum, name: string, indexes: Record<string, Index<T>>) {
    const key = catalogKey(name);
    const record = await kv.get(key);
    const all = Object.entries(indexes).map(([index, { fields, unique }]) => [
      checkName(index),
      { fields, unique, complete: true },
    ]);
    if (record || !all.length) return new Catalog(kv, name, indexes, record);
    // `json` is left out, because only a record shows how `values` reads the fields.
    const value = toJson({ indexes: Object.fromEntries(all), reindexing: null });
    const { results } = await kv.txn({
      checks: [
        { key, exists: false },
        { range: prefixRange(`${name}:`), exists: false },
      ],
      operations: [{ put: { key, value } }, { get: { key } }],
      otherwise: [{ get: { key } }],
    });
    return new Catalog(kv, name, indexes, results.at(-1)!.get!.record);
  }

  /** Whether the index contains all records, as this program defines it. */
  canSearch(index: string): boolean {
    const [stored, own] = [this.binding.get(index), this.own(index)];
    return Boolean(stored?.complete && own && (stored.unique || !own.unique));
  }

  /** Returns the indexes whose entries come from `values` without any rule. */
  functions(): string[] {
    return Object.keys(this.indexes).filter((index) => {
      const stored = this.binding.get(index);
      return !stored || (this.own(index) && (!stored.fields || stored.codec));
    });
  }

  /** Returns the entries of a record that was read back from JSON. Usually needs no call. */
  async entries(record: T): Promise<IndexEntry[]> {
    const entries: IndexEntry[] = [];
    for (const index of new Set([...this.binding.keys(), ...Object.keys(this.indexes)])) {
      const stored = this.binding.get(index);
      const rule = stored ? await this.rule(index, stored, record) : BY_PROGRAM;
      const unique = Boolean((stored ?? this.indexes[index]).unique);
      for (const value of this.values(index, rule, record)) {
        entries.push({ index: `${this.name}:${index}`, value, unique });
      }
    }
    return entries;
  }

  /** Returns the index of this program, unless the catalog binds it to other fields. */
  private own(index: string): Index<T> | undefined {
    const own = Object.hasOwn(this.indexes, index) ? this.indexes[index] : undefined;
    return own && haveSameFields(own, this.binding.get(index) ?? own) ? own : undefined;
  }

  private values(index: string, { json }: Rule, record: T): Buffer[] {
    const own = this.own(index);
    if (!json && own) return distinct(own.values(record));
    let reason = "only its own program can read its values";
    try {
      if (json) return distinct(fieldValues(json, record, own !== undefined));
    } catch (error) {
      reason = (error as Error).message;
    }
    throw new TypeError(
      `"${this.name}" needs the index "${index}", whose entries this program cannot compute ` +
        `(${reason}): correct the record, define the index, or call Python's drop_index`,
    );
  }

  /** Returns the rule of the catalog. If it has none, finds one that fits a stored record. */
  private async rule(index: string, stored: Definition, record: T): Promise<Rule> {
    const { fields } = stored;
    if (!fields || stored.json || stored.codec) return stored;
    const [own, plain, timed] = [this.own(index), ruleOf(fields), ruleOf(fields, record)];
    const hasTimes = !isDeepStrictEqual(plain, timed);
    const known = this.inferred.get(index);
    if (known && !(known.isGuess && hasTimes)) return known.rule;
    let rules = [plain];
    if (own) {
      // A Date has no microseconds.
      const rounded = (value: Buffer) => `${value}`.replace(/(?<=d\d{8}T\d{6}\.\d{3})\d{3}/g, "");
      const wanted = distinct(own.values(record));
      const described = [plain, timed].find((one) =>
        this.gives(index, one, record, wanted, rounded),
      );
      if (described === plain && !hasTimes) return plain;
      rules = [described ?? BY_PROGRAM, plain];
    }
    const name = `${this.name}:${index}`;
    const [sample] = (await this.kv.list({ index: { index: name }, pageSize: 1 })).records;
    if (sample) {
      const value = fromJson<T>(sample.value);
      const has = sample.indexEntries.filter((one) => one.index === name).map((one) => one.value);
      const all = [...rules, ruleOf(fields, value)];
      rules = [...all.filter((one) => this.gives(index, one, value, has)), own ? rules[0] : {}];
    }
    // A guess is stored only if this record depends on it.
    if (own || (hasTimes && rules[0].json)) await this.store(index, { ...stored, ...rules[0] });
    this.inferred.set(index, { rule: rules[0], isGuess: !sample });
    return rules[0];
  }

  private gives(index: string, rule: Rule, record: T, values: Buffer[], text = hex): boolean {
    try {
      const found = this.values(index, rule, record);
      return isDeepStrictEqual(new Set(found.map(text)), new Set(values.map(text)));
    } catch {
      return false;
    }
  }

  /** Throws CatalogChanged, unless the user may only read the catalog. */
  private async store(index: string, definition: Definition): Promise<void> {
    const key = catalogKey(this.name);
    const indexes = { ...this.content.indexes, [index]: definition };
    const put = { key, value: toJson({ ...this.content, indexes }) };
    try {
      await this.kv.txn({ checks: [{ key, revision: this.revision }], operations: [{ put }] });
    } catch (error) {
      if (error instanceof KvorumError && error.reason === "PERMISSION_DENIED") return;
      throw error;
    }
    throw new CatalogChanged();
  }
}

export const catalogKey = (collection: string) => utf8(`collection:${collection}`);

const hex = (value: Buffer) => value.toString("hex");

function haveSameFields(one: Definition, other: Definition): boolean {
  return isDeepStrictEqual(one.fields ?? null, other.fields ?? null);
}

/** Returns the stored form of each value once. */
export function distinct(values: (IndexValue | null | undefined)[]): Buffer[] {
  const all = values.flatMap((value) => (value == null ? [] : [indexValue(value)]));
  return [...new Map(all.map((value) => [hex(value), value])).values()];
}

/** Returns the rule that reads the fields as keys, and as times where the record has such text. */
function ruleOf(fields: string[], record?: unknown): Rule {
  const isTime = (item: unknown) => typeof item === "string" && RFC_3339.test(item);
  const hasTime = (key: string) => [fieldOf(record, { key })].flat().some(isTime);
  return { json: fields.map((key) => (hasTime(key) ? { key, time: true } : { key })) };
}

function fieldOf(record: unknown, source: Source): unknown {
  if (typeOf(record) !== "Object") return null;
  const fields = record as Record<string, unknown>;
  return Object.hasOwn(fields, source.key) ? fields[source.key] : source.default;
}

/** Python refuses null in a list, but `values` of a program may contain it. */
function fieldValues(sources: Source[], record: unknown, allowsNull: boolean) {
  const part = (found: unknown, { key, time }: Source) => {
    if (found === null && allowsNull) return null;
    if (time) return new StoredTime(found);
    if (typeof found !== "object") return found as string | number | boolean;
    throw new TypeError(`the field "${key}" must have text, an integer or a time`);
  };
  const found = sources.map((source) => fieldOf(record, source));
  if (found.some((one) => one == null)) return [];
  if (sources.length > 1) return [found.map((one, i) => part(one, sources[i])!)];
  return found.flat().map((one) => part(one, sources[0]));
}
