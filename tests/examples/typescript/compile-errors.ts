// The build fails if the compiler accepts one of these calls. They never run.
import type { Kvorum } from "../client.js";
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

// A call returns all fields, but the mock of a program may have only the first three.
declare const limiter: RateLimiter;
declare function mock(result: Awaited<ReturnType<RateLimiter["check"]>>): void;
limiter.check("a").then(({ resetAtMs }) => resetAtMs?.toFixed());
limiter.check("a").then((json): Record<string, number | boolean> => json);
mock({ allowed: true, remaining: 0, retryAfterMs: 0 });
limiter.check = async () => ({ allowed: true, remaining: 0, retryAfterMs: 0 });
declare const Limiter: typeof RateLimiter;
export class Unlimited extends Limiter {
  override async check() {
    return { allowed: true, remaining: 0, retryAfterMs: 0 };
  }
}
export async function resetOf(): Promise<number> {
  const { allowed, limit, resetAtMs } = await limiter.check("a");
  // @ts-expect-error: the result still has a type
  (await limiter.check("a")).unknown;
  return (allowed ? limit : resetAtMs) ?? 0;
}
export async function withFallback(isExempt: boolean): Promise<boolean> {
  let decision = await limiter.check("a");
  if (isExempt) decision = { allowed: true, remaining: 0, retryAfterMs: 0 };
  return decision.allowed;
}
