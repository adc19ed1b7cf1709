// The build fails if the compiler accepts one of these calls. They never run.
import type { Kvorum } from "../calls/client.js";
import type { Cache } from "../patterns/cache/cache.js";
import type { FeatureFlags } from "../patterns/flags/feature-flags.js";
import type { RateLimiter } from "../patterns/rate-limiter.js";

declare const kv: Kvorum;
declare const key: Buffer;

// @ts-expect-error: without a range, this would delete all keys.
kv.txn({ operations: [{ deleteRange: { prefix: key, limit: 10 } }] });

const put = { key, ttl_ms: 1000n };
// @ts-expect-error: the record would never expire.
kv.txn({ operations: [{ put }] });
// @ts-expect-error: as above.
kv.txn({ operations: [{ get: { key } }, ...[put].map((put) => ({ put }))] });

const list = { start: key, pageSize: 10 };
// @ts-expect-error: this would list all keys.
kv.list(list);

// @ts-expect-error: the record would never expire.
kv.put("a", 1, { ttl: 60 });
// @ts-expect-error: the two forms of a list cannot be mixed.
kv.list({ prefix: "a:", pageSize: 10 });

// The compiler must tell the forms apart.
kv.list({ limit: 1 }).then(({ entries, cursor }) => kv.list({ prefix: entries[0].key, cursor }));
kv.list({}).then(({ records }) => kv.get(records[0].key).then((record) => record?.revision));
kv.list({ reverse: true }).then(({ nextPageToken }) => nextPageToken);
kv.get("a", "text").then((text) => text?.length);
kv.get<number>("a", { type: "json" }).then((number) => number?.toFixed());
[key].map(kv.get.bind(kv));

declare const limiter: RateLimiter;
limiter.check("a").then(({ resetAtMs }) => new Date(resetAtMs));
limiter.check("a").then((json): Record<string, number | boolean | string> => json);
// @ts-expect-error: the result has a type
limiter.check("a").then((decision) => decision.unknown);

// A flag can have other values than its default.
declare const flags: FeatureFlags;
const colour = flags.value("colour", {}, "red");
const limit = flags.value("limit", {}, 5);
const isOn = flags.value("sale", {}, false);
void [colour === "blue", limit === 6, isOn === true, flags.value("plan", {}, { price: 1 }).price];

declare class Book {
  id: { toJSON(): string };
  at: Date;
  tags: string[];
  place: [number, bigint];
  rest: any;
  sequel?: Book | null;
  save(): void;
}
declare const books: Cache<(Book[] & { count: number }) | undefined>;
books.getOrCompute("a", [], () => undefined).then((rows) => {
  const { id, at, tags, place, rest, sequel } = rows![0];
  const parts: [string, Date, string[], [number, bigint]] = [id, at, tags, place];
  // @ts-expect-error: a stored copy has no methods.
  sequel?.save();
  // @ts-expect-error: only the items of an array are stored.
  rows?.count;
  return books.set(rest.name, rows).then(() => parts);
});

type Json = string | number | null | Json[] | { [name: string]: Json };
declare const documents: Cache<Json>;
documents.get("a").then((found): Json | undefined => found);
declare const records: Cache<Record<string, { id: number; note?: undefined }>>;
records.get("a").then((found) => found?.any.id.toFixed() ?? found?.any.note);
