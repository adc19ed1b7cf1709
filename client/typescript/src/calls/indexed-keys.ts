// Refuses a write that would leave a record of a collection without its index entries. The store
// computes no entries, and a put replaces them. The store refuses a put that would drop entries, but
// only the client can notice a new record at no cost.
import type { DeepPartial, Operation } from "../generated/kvorumpb/v1/command.js";

/** Returns the NAME of a key NAME:ID. An ID has no colon. */
function collectionOf(key: Uint8Array): string | undefined {
  const [name, id, rest] = `${Buffer.from(key)}`.split(":", 3);
  return id && rest === undefined ? name : undefined;
}

/** Whether a put says with an empty array that a record shall have no entries. */
export const dropsEntries = ({ put }: DeepPartial<Operation>) =>
  put?.indexEntries?.length === 0 && !!put.key && collectionOf(put.key) !== undefined;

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
    const name = collectionOf(key) ?? "";
    if (put ? this.names.has(name) : this.names.get(name)) {
      throw new TypeError(
        `"${Buffer.from(key)}" is a record of a collection, and a plain write would not maintain its ` +
          "indexes: use put of the Collection",
      );
    }
  }
}
