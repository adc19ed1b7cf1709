// Decodes the entries of a stream.
import { decode } from "../../base/encoding.js";
import { idOf, positionOf, type Stored } from "./keys.js";

/**
 * Pass the `id` to `read` to continue after this entry. If the entry does not have the type of the
 * stream, `value` throws an error that has the `id`. The other entries can still be read.
 */
export type StreamEntry<T> = { id: string; value: T };

export type EntryType = Parameters<typeof decode>[1];

export function streamEntry<T>(record: Stored, number: number, type: EntryType): StreamEntry<T> {
  const id = idOf(positionOf(record, number));
  try {
    return { id, value: decode(record, type) as T };
  } catch (error) {
    (error as Error).message += ` (in the entry ${id})`;
    return {
      id,
      get value(): T {
        throw Object.assign(error as Error, { id });
      },
    };
  }
}
