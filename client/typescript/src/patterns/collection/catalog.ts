// The catalog of a collection, which says what index entries every writer has to give a record.
// proto/patterns.md has its format and its rules.
import { isDeepStrictEqual } from "node:util";
import type { Kvorum } from "../../calls/client.js";
import type { Store } from "../../calls/store.js";
import { checkName, entryOf, fromJson, prefixRange, toJson, utf8 } from "../../base/encoding.js";
import { KvorumError } from "../../base/errors.js";
import type { IndexEntry, Record as StoredRecord } from "../../generated/kvorumpb/v1/command.js";
import { typeOf } from "../../base/json.js";
import {
  amended,
  declare,
  type Definition,
  describe,
  fits,
  type Indexes,
  parse,
  type StoredDefinition,
  valuesOf,
} from "./index-definitions.js";
import { inOtherClass, maySelectFloat, maySelectNull, selection } from "./index-search.js";
import type { IndexType } from "./index-types.js";
import { type IndexRange, type IndexValue, NULL, partsOf } from "../shared/index-values.js";

export type { Index } from "./index-definitions.js";

/** The limits of the store for the index entries of one record. */
const MAX_ENTRIES = 64;
const MAX_VALUE_BYTES = 4096;
/** The end of the name of a helper index of version 0.13.0. Nobody has to maintain or keep it. */
const WITNESS = "@witness";

type Definitions = Record<string, StoredDefinition>;
type Content = { indexes?: Definitions | null; reindexing?: { indexes?: Definitions } | null };

/** One index, as this program writes and searches it. */
type Rule<T> = {
  /** That of the catalog. That of the program if the index is not binding. */
  definition: Definition;
  /** The index of this program, unless it contradicts the catalog. */
  own?: Indexes<T>[string];
  /** The end of an error message, if the program declares something else. */
  contradiction?: string;
  /** How an open index reads its fields. Searches do not use it. */
  resolved?: Definition;
  /** Whether the program declares unique values, but other records may have the same. */
  isUnenforced?: boolean;
};

/** The catalog has changed, so the write must read it again. */
export class CatalogChanged extends Error {}

/** One version of the catalog, and the indexes of this program. */
export class Catalog<T> {
  /** The revision of its key, which each write checks. It is 0n if the key is absent. */
  readonly revision: bigint;
  private readonly content: Content;
  private readonly rules = new Map<string, Rule<T>>();
  private mayWrite = true;

  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
    indexes: Indexes<T>,
    record?: Pick<StoredRecord, "key" | "value" | "revision">,
  ) {
    this.revision = record?.revision ?? 0n;
    this.content = record ? entryOf<Content>(record).value : {};
    if (typeOf(this.content) !== "Object") throw new TypeError(`${record!.key} is not a catalog`);
    for (const [index, one] of binding(this.content)) {
      if (!index.endsWith(WITNESS)) this.rules.set(index, { definition: parse(one) });
    }
    for (const [index, own] of Object.entries(indexes)) {
      const declared = { ...parse(declare(own)), complete: false, isNew: true };
      const rule = this.rules.get(index) ?? { definition: declared };
      if (!fits(declared, rule.definition) || (declared.unique && !rule.definition.unique)) {
        rule.contradiction =
          `. The catalog has ${describe(rule.definition)}, but this program declares ` +
          `${describe(declared)}: declare the same, or give the new index another name`;
      }
      if (fits(declared, rule.definition)) {
        rule.own = own;
        for (const [i, type] of declared.types.entries()) rule.definition.types[i] ??= type;
      }
      const isEnforced = rule.own && rule.definition.unique && !rule.definition.isNew;
      rule.isUnenforced = declared.unique && !isEnforced;
      this.rules.set(index, rule);
    }
  }

  /** Reads the catalog within the limits of `caller`. Creates it if the collection is new. */
  static async read<T>(kv: Kvorum, name: string, indexes: Indexes<T>, caller: Store) {
    const key = catalogKey(name);
    const record = await caller.get(key);
    const all = Object.entries(indexes).map(([index, one]) => [checkName(index), declare(one)]);
    if (record || !all.length) return new Catalog(kv, name, indexes, record);
    const value = toJson({ indexes: Object.fromEntries(all), reindexing: null });
    const { results } = await caller.txn({
      checks: [
        { key, exists: false },
        { range: prefixRange(`${name}:`), exists: false },
      ],
      operations: [{ put: { key, value } }, { get: { key } }],
      otherwise: [{ get: { key } }],
    });
    return new Catalog(kv, name, indexes, results.at(-1)!.get!.record);
  }

  /** Returns the stored bounds. Throws unless the index is complete, and that of this program. */
  select(index: string, wanted: IndexValue | IndexRange) {
    const { definition, own, contradiction = "" } = this.rules.get(index)!;
    if (!definition.complete || contradiction) {
      throw new Error(`the index "${index}" needs Python's reindex${contradiction}`);
    }
    if (maySelectFloat(definition, wanted)) {
      throw new Error(
        `the index "${index}" has an older form, and can lack records with a float in a nested ` +
          "field: call Python's reindex",
      );
    }
    let selected;
    try {
      selected = selection(definition, wanted, own);
    } catch (error) {
      const kind = error instanceof RangeError ? RangeError : TypeError;
      throw new kind(`the index "${index}" refuses this search: ${(error as Error).message}`);
    }
    if (definition.mayHaveGaps && maySelectNull(definition, selected)) {
      throw new Error(
        `the index "${index}" has an older form, and can lack records with null in a later field: ` +
          "call Python's reindex",
      );
    }
    return { index: `${this.name}:${index}`, ...selected };
  }

  /** Returns the stored bounds for "42" instead of 42 and the reverse, if a field has no type. */
  selectOtherClass(index: string, wanted: IndexValue | IndexRange) {
    const { definition, own } = this.rules.get(index)!;
    if (definition.types.length && definition.types.every(Boolean)) return undefined;
    const other = selection(definition, inOtherClass(definition, wanted), own);
    const isSame = isDeepStrictEqual(other, selection(definition, wanted, own));
    return isSame ? undefined : { index: `${this.name}:${index}`, ...other };
  }

  /** Returns the entries of a record that was read back from JSON. Usually needs no call. */
  async entries(record: T): Promise<IndexEntry[]> {
    const entries: IndexEntry[] = [];
    for (const [index, rule] of this.rules) {
      const { definition, own, contradiction = "" } = rule;
      if (rule.isUnenforced) {
        throw new TypeError(
          `the index "${index}" of "${this.name}" is not enforced as unique, so nothing was ` +
            `written${contradiction || ": call Python's reindex first"}`,
        );
      }
      if (definition.isOpen) rule.resolved ??= await this.resolve(index, rule);
      if (own?.values) await this.checkValues(index, rule, record);
      const reading = rule.resolved ?? definition;
      try {
        for (const value of valuesOf(reading, record, own)) {
          const hasNull = value[0] === 0 && partsOf(value).includes(NULL);
          const unique = definition.unique && !hasNull;
          entries.push({ index: `${this.name}:${index}`, value, unique });
        }
      } catch (error) {
        if (own?.values && !definition.json) throw error;
        if (!own) await this.removeIfNew(index);
        throw new TypeError(
          `"${this.name}" needs the index "${index}", whose entries this program cannot compute ` +
            `(${(error as Error).message}): correct the record, define the index, or call ` +
            `Python's drop_index${contradiction}`,
        );
      }
    }
    if (entries.length > MAX_ENTRIES || entries.some((one) => one.value.length > MAX_VALUE_BYTES)) {
      for (const [index, { own }] of this.rules) if (!own) await this.removeIfNew(index);
    }
    return entries;
  }

  /** Whether the entries in an index come from a function that the catalog cannot describe. */
  hasFunction(index: string): boolean {
    const { definition, own } = this.rules.get(index) ?? {};
    return Boolean(own?.values && !definition!.json && !definition!.isOpen);
  }

  /** Returns the stored values of a record in such an index. */
  computed(index: string, record: T): Buffer[] {
    const { definition, own } = this.rules.get(index)!;
    return valuesOf(definition, record, own);
  }

  /**
   * Removes an index that has refused a write, if it was never complete and this program does not
   * rely on it. It would stop the program after a rollback. Throws CatalogChanged in this case.
   */
  async removeIfNew(index: string): Promise<void> {
    const rule = this.rules.get(index);
    if (!rule?.definition.isNew || rule.own?.unique) return;
    await this.store(index, undefined, { reindexing: null });
  }

  /**
   * Other programs read `fields`, and cannot call `values`. If that gives other entries,
   * an open index gets its times or a codec first. With `json`, the write is refused.
   */
  private async checkValues(index: string, { definition, own, resolved }: Rule<T>, record: T) {
    const isDeclared = definition.json && (own!.types || own!.ignoreCase);
    if (!isDeclared && resolved !== definition) return;
    const values = valuesOf({ ...definition, json: null }, record, own);
    if (isDeclared) {
      if (!values.length || gives(definition, () => record, values, own)) return;
      throw new TypeError(`the values of "${index}" differ from its fields: set fields to null`);
    }
    const types = readings(definition).find((one) => gives(one, () => record, values, own))?.types;
    if (isDeepStrictEqual(types, definition.types)) return;
    const change = types ? { types } : { codec: "TypeScript" };
    await this.store(index, amended(this.stored(index), change));
  }

  private stored(index: string): StoredDefinition {
    return binding(this.content).get(index)!;
  }

  /** Throws CatalogChanged, unless the user may only read the catalog. */
  private async store(index: string, definition?: StoredDefinition, others: Content = {}) {
    if (!this.mayWrite) return;
    const key = catalogKey(this.name);
    const indexes = { ...this.content.indexes, [index]: definition };
    const put = { key, value: toJson({ ...this.content, indexes, ...others }) };
    try {
      await this.kv.txn({ checks: [{ key, revision: this.revision }], operations: [{ put }] });
    } catch (error) {
      ignoreDenial(error);
      this.mayWrite = false;
      return;
    }
    throw new CatalogChanged();
  }

  /** Returns the first way to read an open index that gives one of its records its entries. */
  private async resolve(name: string, { definition, own }: Rule<T>): Promise<Definition> {
    const index = `${this.name}:${name}`;
    const choices = [...(own?.values ? [definition] : []), ...readings(definition)];
    const page = await this.kv.list({ index: { index }, pageSize: 1 }).catch(ignoreDenial);
    const sample = page?.records[0];
    if (!sample) return page || own ? choices[0] : definition;
    const has = sample.indexEntries.filter((one) => one.index === index).map((one) => one.value);
    return choices.find((one) => gives(one, () => fromJson(sample.value), has, own)) ?? definition;
  }
}

export const catalogKey = (collection: string) => utf8(`collection:${collection}`);

/** A key such as `user:1:profile` is no record of the collection, unless it is in an index. */
export function isRecord(name: string, { key, indexEntries }: StoredRecord): boolean {
  return (
    !`${key}`.includes(":", name.length + 1) ||
    indexEntries.some(({ index }) => index.startsWith(`${name}:`))
  );
}

/** Returns the indexes that every writer has to maintain. */
function binding({ indexes, reindexing }: Content): Map<string, StoredDefinition> {
  const stored = new Map(Object.entries(indexes ?? {}));
  const found = new Map([...stored].filter(([, one]) => one.complete));
  const brief = ({ fields, unique }: StoredDefinition) => [fields ?? null, Boolean(unique)];
  for (const [index, building] of Object.entries(reindexing?.indexes ?? {})) {
    const known = stored.get(index);
    const isSame = known && isDeepStrictEqual(brief(known), brief(building));
    found.set(index, isSame ? known : { ...building, complete: false });
  }
  return found;
}

/** Returns the ways to read the fields of an open index. */
function readings(index: Definition): Definition[] {
  const json = index.unproven ?? index.fields!.map((key) => ({ key }));
  return withTimes(index.types).map((types) => ({ ...index, json, types }));
}

/** Whether the record can be read, and has exactly these values. */
function gives<T>(index: Definition, read: () => T, values: Buffer[], own: Rule<T>["own"]) {
  try {
    return isDeepStrictEqual(new Set(valuesOf(index, read(), own)), new Set(values));
  } catch {
    return false;
  }
}

/** Returns all ways to replace undeclared types by "time". The first one replaces none. */
function withTimes(types: (IndexType | null)[]): (IndexType | null)[][] {
  if (!types.length) return [[]];
  const firsts = types[0] ? [types[0]] : [null, "time" as const];
  return firsts.flatMap((first) => withTimes(types.slice(1)).map((rest) => [first, ...rest]));
}

export function ignoreDenial(error: unknown): undefined {
  if (!(error instanceof KvorumError && error.reason === "PERMISSION_DENIED")) throw error;
}
