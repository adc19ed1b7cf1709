// Refuses a write that would leave a record of a collection without its index entries. The store
// computes no entries, and a put replaces them.
import type { DeepPartial, Operation } from "./generated/kvorumpb/v1/command.js";

/** The collections with indexes that the program has opened. */
export class IndexedKeys {
  /** For each name, whether an index can depend on a value that is an integer. */
  private readonly names = new Map<string, boolean>();

  declare(name: string, hasFunction: boolean): void {
    this.names.set(name, hasFunction || Boolean(this.names.get(name)));
  }

  /** A put with `indexEntries` is never refused, even if the array is empty. */
  check({ put, add }: DeepPartial<Operation>): void {
    const key = put && !put.indexEntries && !put.keepValue ? put.key : add?.key;
    if (!this.names.size || !key) return;
    const [name, id, rest] = `${Buffer.from(key)}`.split(":", 3);
    if (id && rest === undefined && (put ? this.names.has(name) : this.names.get(name))) {
      throw new TypeError(
        `"${name}:${id}" is a record of a collection, and a plain write would not maintain its ` +
          "indexes: use put of the Collection",
      );
    }
  }
}
