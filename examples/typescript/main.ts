// Uses each pattern once. client/typescript/README.md explains how to run it.
import {
  batchPut,
  Cache,
  Collection,
  Counter,
  evaluate,
  Expiring,
  Kvorum,
  page,
  RateLimiter,
  readFlag,
  SessionStore,
} from "kvorum";

const kv = await Kvorum.connect({ target: process.argv[2], namespace: process.argv[3] });

const members = await Collection.open<{ email: string }>(kv, "member", {
  email: { fields: ["email"], types: ["text"], unique: true },
});
await members.put("ann", { email: "ann@example.org" });
await members.put("bob", { email: "ann@example.org" }).catch((error) => console.log(error.reason));
console.log(`owner: ${(await members.getBy("email", "ann@example.org"))?.id}`);

const views = new Counter(kv, "views");
await Promise.all([views.add(), views.add(), views.add()]);
console.log(`views: ${await views.get()}`);

const codes = new Expiring<number>(kv, "code", { ttlMs: 600_000 });
await codes.put("ann", 4711);
console.log(`code: ${await codes.get("ann")}`);

await batchPut(kv, { "example:1": "a", "example:2": "b", "example:3": "c" });
const { cursor } = await page(kv, "example:", { size: 2 });
console.log(`second page: ${(await page(kv, "example:", { cursor })).entries[0].key}`);
console.log(`deleted: ${await kv.deletePrefix("example:")}`);

const limiter = new RateLimiter(kv, "api", { limit: 100, windowMs: 60_000 });
console.log(`allowed: ${(await limiter.check("ann")).allowed}`);

const pages = new Cache<string>(kv, "pages", { ttlMs: 300_000 });
await pages.getOrCompute("home", ["member:ann"], () => "<h1>Ann</h1>");
await pages.invalidate("member:ann");
console.log(`cached: ${await pages.get("home")}`);

const sessions = new SessionStore(kv, { ttlMs: 1_800_000 });
const token = await sessions.create("ann");
console.log(`logged in: ${(await sessions.refresh(token))?.user}`);

const search = await readFlag(kv, "search");
console.log(`search: ${search ? evaluate(search, "ann").enabled : "no such flag"}`);
await kv.close();
