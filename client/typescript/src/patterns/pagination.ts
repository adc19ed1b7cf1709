// Pages of the keys with a prefix.
import { CALL, checkText, type OptionsOf, options } from "../base/arguments.js";
import { checkClient, type Kvorum } from "../calls/client.js";

const DEFAULT_PAGE_SIZE = 20;
const MAX_PAGE_SIZE = 100;

const PAGE = options({ cursor: (_: string) => {}, size: (_: number) => {}, ...CALL.fields });

/**
 * `cursor` and `size` may come from a web client, so a size that is no number means the default.
 * The last page has an empty cursor.
 */
export async function page<T>(kv: Kvorum, prefix: string, given?: OptionsOf<typeof PAGE>) {
  const { cursor, size, ...limits } = PAGE(given);
  checkText(prefix, "a prefix");
  const isGiven = `${size ?? ""}`.trim() && !Number.isNaN(Number(size));
  const wanted = isGiven ? Math.trunc(Number(size)) : DEFAULT_PAGE_SIZE;
  const limit = Math.min(Math.max(wanted, 1), MAX_PAGE_SIZE);
  const found = await checkClient(kv).list<T>({
    prefix,
    limit,
    cursor: String(cursor ?? ""),
    ...limits,
  });
  return { entries: found.entries.map(({ key, value }) => ({ key, value })), cursor: found.cursor };
}
