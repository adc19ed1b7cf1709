// Pages of the keys with a prefix.
import type { Kvorum } from "../client.js";
import { checkArguments } from "../signatures.js";

const DEFAULT_PAGE_SIZE = 20;
const MAX_PAGE_SIZE = 100;

/**
 * `cursor` and `size` may come from a web client, so a size that is no number means the default.
 * The last page has an empty cursor.
 */
export async function page<T>(
  kv: Kvorum,
  prefix: string,
  options: { cursor?: string; size?: number } = {},
) {
  [, , options = {}] = checkArguments("page", arguments);
  const { cursor, size } = options;
  const isGiven = `${size ?? ""}`.trim() && !Number.isNaN(Number(size));
  const wanted = isGiven ? Math.trunc(Number(size)) : DEFAULT_PAGE_SIZE;
  const limit = Math.min(Math.max(wanted, 1), MAX_PAGE_SIZE);
  const found = await kv.list<T>({ prefix, limit, cursor: String(cursor ?? "") });
  return { entries: found.entries.map(({ key, value }) => ({ key, value })), cursor: found.cursor };
}
