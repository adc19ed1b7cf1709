// Finds the partition of a request, by the rules of proto/patterns.md. This module is pure.
//
// The result is undefined unless all keys certainly are in one partition. A node then decides.
import { createHash } from "node:crypto";
import type { KeyRange, Transaction } from "../generated/kvorumpb/v1/command.js";

/** Matches a key up to the end of its hash tag. */
export const TAGGED = /^[^{]*\{([^}]+)\}/;

/** One character for each byte keeps their order. */
export const textOf = (key: Uint8Array) => Buffer.from(key).toString("latin1");

const tagOf = (key: string) => TAGGED.exec(key)?.[1] ?? key;

export function partitionOf(key: Buffer | undefined, count: number): number | undefined {
  const tag = key && Buffer.from(tagOf(textOf(key)), "latin1");
  return tag && createHash("sha256").update(tag).digest().readUInt32BE() % count;
}

/** Returns a key of the partition that has all keys with the prefix. */
export const keyOfPrefix = (prefix?: Buffer) =>
  prefix && TAGGED.test(textOf(prefix)) ? prefix : undefined;

export function keyOfRange(range?: KeyRange): Buffer | undefined {
  if (!range?.end.length) return undefined;
  const [start, end] = [textOf(range.start), textOf(range.end)];
  const last = TAGGED.exec(start)?.[0].replace(/\}$/, "~") ?? `${start}\0`; // "~" follows "}"
  return end <= last ? range.start : undefined;
}

export function partitionOfAll({ checks, operations, otherwise }: Transaction, count: number) {
  const keys = checks.map(({ key, range }) => (range ? keyOfRange(range) : key));
  for (const step of [...operations, ...otherwise]) {
    const single = step.get ?? step.put ?? step.delete ?? step.add ?? step.touch;
    const range = (step.list ?? step.deleteRange)?.range;
    keys.push(single?.key ?? keyOfPrefix(step.append?.prefix) ?? keyOfRange(range));
    for (const { index, unique } of step.put?.indexEntries ?? []) {
      if (unique && TAGGED.exec(index)?.[1] !== tagOf(`${step.put!.key}`)) return undefined;
    }
  }
  const found = new Set(keys.map((key) => partitionOf(key, count)));
  return found.size === 1 ? [...found][0] : undefined;
}
