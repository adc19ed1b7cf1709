// Uses each pattern once. README.md explains how to run it.
import { readFileSync } from "node:fs";
import { Kvorum } from "./client.js";
import { batchPut } from "./patterns/batch.js";
import { Cache } from "./patterns/cache.js";
import { Collection } from "./patterns/collection.js";
import { Counter } from "./patterns/counter.js";
import { Expiring } from "./patterns/expiring.js";
import { evaluate, readFlag } from "./patterns/flags.js";
import { page } from "./patterns/pagination.js";
import { RateLimiter } from "./patterns/rate-limiter.js";
import { SessionStore } from "./patterns/sessions.js";

const [ca, cert, key] = ["CA", "CERT", "KEY"]
  .map((name) => process.env[`KVORUM_TLS_${name}`])
  .map((path) => (path ? readFileSync(path) : undefined));
const kv = await Kvorum.connect({
  addresses: process.argv[2].split(","),
  namespace: process.argv[3],
  tls: ca && { ca, cert, key },
  serverName: process.env.KVORUM_TLS_SERVER_NAME,
  token: process.env.KVORUM_TOKEN,
});

const members = await Collection.open<{ email: string }>(kv, "member", {
  email: { fields: ["email"], unique: true, values: (member) => [member.email] },
});
await members.put("ann", { email: "ann@example.org" });
await members.put("bob", { email: "ann@example.org" }).catch((error) => console.log(error.reason));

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
kv.close();
