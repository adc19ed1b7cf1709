// Pages of the keys with a prefix.
import { checkOptions } from "../arguments.js";
import type { Kvorum } from "../client.js";

const MAX_PAGE_SIZE = 100;

/** `cursor` and `size` may come from a web client. The last page has an empty cursor. */
export async function page<T>(
  kv: Kvorum,
  prefix: string,
  options: { cursor?: string; size?: number } = {},
) {
  const { cursor = "", size = 20 } = checkOptions(options, ["cursor", "size"]);
  const limit = Math.min(Math.max(Math.trunc(size) || 1, 1), MAX_PAGE_SIZE);
  const found = await kv.list<T>({ prefix, limit, cursor });
  return { entries: found.entries.map(({ key, value }) => ({ key, value })), cursor: found.cursor };
}
