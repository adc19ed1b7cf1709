// Reads, writes or deletes many keys. A batch that fits into one transaction is atomic. A larger
// one is divided into chunks, which are sent one after the other.
import {
  boolean,
  CALL,
  type Items,
  listOf,
  type OptionsOf,
  options,
  pairsOf,
} from "../base/arguments.js";
import { shareBetweenBundles } from "../base/bundles.js";
import { checkClient, type Kvorum } from "../calls/client.js";
import { decode, EXPIRY, expiry, toJson, utf8 } from "../base/encoding.js";

type Item = { key: Buffer; value?: Buffer };

const BATCH = options({
  /** A batch that is too large for one transaction fails with LIMIT_EXCEEDED. */
  atomic: boolean,
  ...CALL.fields,
});
const PUT = options({ ...EXPIRY.fields, ...BATCH.fields });
type BatchOptions = OptionsOf<typeof BATCH>;

const TRANSACTION = { items: 1024, bytes: 32 << 20 };
/** The cluster remembers the result of this many writes, which a retry needs. */
const CHUNK = { items: 512, bytes: 512 << 10 };
/** An upper bound for what an operation adds to the size of its key and its value. */
const OVERHEAD_BYTES = 32;

/** The first `done` items were written. `cause` is the error of the next chunk. */
export class BatchInterrupted extends Error {
  readonly mayBeApplied = true;

  constructor(
    readonly done: number,
    cause: unknown,
  ) {
    super(`the batch was interrupted after ${done} items: ${cause}`, { cause });
  }
}
shareBetweenBundles(BatchInterrupted, "BatchInterrupted");

/** Returns the values in the order of the keys, with undefined for an absent key. */
export async function batchGet<T>(kv: Kvorum, keys: string[], given?: BatchOptions) {
  const { atomic, ...limits } = BATCH(given);
  kv = checkClient(kv).within(limits);
  const items = listOf(keys, "key").map((key) => ({ key: utf8(key) }));
  const values: (T | undefined)[] = [];
  for (const chunk of chunks(items, atomic)) {
    const { results } = await kv.txn({ operations: chunk.map((get) => ({ get })) });
    values.push(...results.map(({ get }) => decode(get!.record) as T | undefined));
  }
  return values;
}

/** Writes all items, or throws. Nothing is written if one of the values is not valid as JSON. */
export async function batchPut(
  kv: Kvorum,
  items: Items,
  given?: OptionsOf<typeof PUT>,
): Promise<void> {
  const { atomic, ttlMs, keepTtl, ...limits } = PUT(given);
  const pairs = pairsOf(items);
  const ttl = expiry({ ttlMs, keepTtl });
  const puts = pairs.map(([key, value]) => ({ key: utf8(key), value: toJson(value), ...ttl }));
  await write(checkClient(kv).within(limits), "put", chunks(puts, atomic));
}

export async function batchDelete(kv: Kvorum, keys: string[], given?: BatchOptions) {
  const { atomic, ...limits } = BATCH(given);
  const items = [...new Set(listOf(keys ?? [], "key"))].map((key) => ({ key: utf8(key) }));
  await write(checkClient(kv).within(limits), "delete", chunks(items, atomic));
}

async function write(kv: Kvorum, kind: "put" | "delete", all: Item[][]): Promise<void> {
  let done = 0;
  for (const chunk of all) {
    const operations = chunk.map((item) =>
      kind === "put" ? { put: item } : { delete: { key: item.key } },
    );
    try {
      await kv.txn({ operations });
    } catch (error) {
      throw done ? new BatchInterrupted(done, error) : error;
    }
    done += chunk.length;
  }
}

function chunks<T extends Item>(items: T[], atomic?: boolean): T[][] {
  const transactions = divide(items, TRANSACTION);
  if (transactions.length <= 1) return transactions;
  return atomic ? [items] : divide(items, CHUNK);
}

function divide<T extends Item>(items: T[], limit: typeof CHUNK): T[][] {
  const parts: T[][] = [];
  let bytes = 0;
  for (const item of items) {
    const size = item.key.length + (item.value?.length ?? 0) + OVERHEAD_BYTES;
    const last = parts.at(-1);
    if (last && last.length < limit.items && bytes + size <= limit.bytes) {
      last.push(item);
      bytes += size;
    } else {
      parts.push([item]);
      bytes = size;
    }
  }
  return parts;
}
