// Pages of the keys with a prefix.
import type { Kvorum } from "../client.js";
import { fromJson, utf8 } from "../encoding.js";

const MAX_PAGE_SIZE = 100;

/** `cursor` and `size` may come from a web client. The last page has an empty cursor. */
export async function page<T>(kv: Kvorum, prefix: string, { cursor = "", size = 20 } = {}) {
  const pageSize = Math.min(Math.max(Math.trunc(size) || 1, 1), MAX_PAGE_SIZE);
  const found = await kv.list({ prefix: utf8(prefix), pageSize, pageToken: cursor });
  return {
    entries: found.records.map(({ key, value }) => ({ key: `${key}`, value: fromJson<T>(value) })),
    cursor: found.nextPageToken,
  };
}
