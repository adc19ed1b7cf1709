// Refuses a new collection whose records would have the keys of another pattern.
import type { Kvorum } from "../client.js";
import { utf8 } from "../encoding.js";
import { catalogKey, ignoreDenial, isRecord } from "./catalog.js";

const FLAG = /^(?=.*"enabled")(?=.*"percentage")(?=.*"variants")/s;
/** For each name, what the values of the other pattern look like. */
export const RESERVED = new Map([
  ["chunked", /"chunk_bytes"/],
  ["chunked-write", /^/],
  ["counter", /^-?\d+$/],
  ["flag", FLAG],
  ["{flag}", FLAG],
]);

/** A collection exists if it has a catalog, or a value that the other pattern does not write. */
export async function checkReserved(kv: Kvorum, name: string): Promise<void> {
  const [values, key] = [RESERVED.get(name), catalogKey(name)];
  if (!values || (await kv.get(key))) return;
  let pageToken = "";
  do {
    const page = await kv.list({ prefix: utf8(`${name}:`), pageToken });
    if (page.records.some((one) => isRecord(name, one) && !values.test(`${one.value}`))) {
      // It must still exist when it is empty.
      await kv.put(`${key}`, {}, { ifAbsent: true }).catch(ignoreDenial);
      return;
    }
    pageToken = page.nextPageToken;
  } while (pageToken);
  throw new RangeError(`the collection "${name}" has the keys of a pattern: choose another name`);
}
