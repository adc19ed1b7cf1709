// Separates a collection from another pattern that has the same keys.
import type { Kvorum } from "../../calls/client.js";
import type { Store } from "../../calls/store.js";
import { utf8 } from "../../base/encoding.js";
import type { Record as StoredRecord } from "../../generated/kvorumpb/v1/command.js";
import { catalogKey, ignoreDenial, isRecord } from "./catalog.js";

const FLAG = /^(?=.*"enabled")(?=.*"percentage")(?=.*"variants")/s;
/** For each name, what the values of the other pattern look like. */
export const RESERVED = new Map([
  ["chunked", /"chunk_bytes"/],
  ["chunked-write", /^$/],
  ["counter", /^-?\d+$/],
  ["flag", FLAG],
  ["{flag}", FLAG],
]);

/** Whether the key is a record, and neither a longer key nor one of the other pattern. */
export function isOwn(name: string, record: StoredRecord): boolean {
  const isIndexed = () => record.indexEntries.some(({ index }) => index.startsWith(`${name}:`));
  return RESERVED.get(name)?.test(`${record.value}`) ? isIndexed() : isRecord(name, record);
}

/** Throws if a change would destroy a key of the other pattern. Returns its revision. */
export async function checkOwn(kv: Store, name: string, key: Buffer): Promise<bigint> {
  const record = await kv.get(key);
  if (record && !isOwn(name, record)) {
    throw new RangeError(`"${key}" belongs to another pattern: rename the collection "${name}"`);
  }
  return record?.revision ?? 0n;
}

/** A collection exists if it has a catalog, or a value that the other pattern does not write. */
export async function checkReserved(kv: Kvorum, name: string): Promise<void> {
  const key = catalogKey(name);
  if (!RESERVED.has(name) || (await kv.get(key))) return;
  let pageToken = "";
  do {
    const page = await kv.list({ prefix: utf8(`${name}:`), pageToken });
    if (page.records.some((one) => isOwn(name, one))) {
      // It must still exist when it is empty.
      await kv.put(`${key}`, {}, { ifAbsent: true }).catch(ignoreDenial);
      return;
    }
    pageToken = page.nextPageToken;
  } while (pageToken);
  throw new RangeError(`the collection "${name}" has the keys of a pattern: choose another name`);
}
