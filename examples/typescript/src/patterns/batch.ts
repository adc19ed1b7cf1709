// Reads, writes or deletes up to 1,024 keys in one transaction.
import type { Kvorum } from "../client.js";
import { fromJson, toJson, utf8 } from "../encoding.js";

/** Returns the values in the order of the keys, with undefined for an absent key. */
export async function batchGet<T>(kv: Kvorum, keys: string[]): Promise<(T | undefined)[]> {
  const operations = keys.map((key) => ({ get: { key: utf8(key) } }));
  const results = keys.length ? (await kv.txn({ operations })).results : [];
  return results.map(({ get }) => get?.record && fromJson<T>(get.record.value));
}

export async function batchPut(kv: Kvorum, items: Record<string, unknown>): Promise<void> {
  const operations = Object.entries(items).map(([key, value]) => ({
    put: { key: utf8(key), value: toJson(value) },
  }));
  if (operations.length) await kv.txn({ operations });
}

export async function batchDelete(kv: Kvorum, keys: string[]): Promise<void> {
  const operations = [...new Set(keys)].map((key) => ({ delete: { key: utf8(key) } }));
  if (operations.length) await kv.txn({ operations });
}
