// Runs the stores for other libraries. test_express.py copies the one in examples/typescript.
import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { createCache } from "cache-manager";
import express from "express";
import { rateLimit } from "express-rate-limit";
import Keyv5 from "keyv5";
import Keyv6 from "keyv";
import { Kvorum, rateLimitStore } from "kvorum";
import { keyvStore } from "./keyv-store.mjs";

const HOUR = 3_600_000;
const kv = await Kvorum.connect();
after(() => kv.close());

/** Starts a server with two limits. Returns the stricter one, and a function that sends a request. */
async function worker(context) {
  const limit = (name, options) =>
    rateLimit({ windowMs: HOUR, store: rateLimitStore(kv, name), ...options });
  const strict = limit("strict", { limit: 3, keyGenerator: (request) => request.path });
  const wide = limit("wide", { limit: 20_000, standardHeaders: "draft-8", legacyHeaders: false });
  const app = express().use(wide, strict, (_, response) => response.end());
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => server.close());
  const url = `http://127.0.0.1:${server.address().port}`;
  return [strict, (path) => fetch(url + path, { headers: { connection: "close" } })];
}

test("express-rate-limit counts the requests of all workers", async (context) => {
  const { mock: complaints } = context.mock.method(console, "error");
  const [[strict, first], [, second]] = [await worker(context), await worker(context)];
  const seen = [];
  for (const send of [first, second, first, second]) {
    const { status, headers } = await send("/ann");
    const hours = (seconds) => Math.round(seconds / 3600);
    assert.equal(hours(headers.get("x-ratelimit-reset") - Date.now() / 1000), 1);
    assert.equal(hours(headers.get("retry-after")), status === 429 ? 1 : 0);
    seen.push(`${status} ${headers.get("x-ratelimit-remaining")}`);
  }
  assert.deepEqual(seen, ["200 2", "200 1", "200 0", "429 0"]);
  await strict.resetKey("/ann");
  const burst = await Promise.all(Array.from({ length: 20 }, (_, i) => [first, second][i % 2]("/ann")));
  assert.equal(burst.filter(({ ok }) => ok).length, 3);
  assert.match((await first("/bob")).headers.get("ratelimit"), /r=19975;/);
  assert.deepEqual(complaints.calls, []);
});

test("express-rate-limit takes back requests, and accepts numbers as keys", async (context) => {
  const store = rateLimitStore(kv, "login");
  const { mock } = context.mock.method(store, "decrement");
  const options = { limit: () => 2, skipSuccessfulRequests: true, keyGenerator: () => 7 };
  const app = express().use(rateLimit({ windowMs: HOUR, store, ...options }));
  const server = app.get("/right", (_, response) => response.end()).listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => server.close());
  const seen = [];
  for (const path of ["right", "wrong", "right", "right", "wrong", "right"]) {
    const url = `http://127.0.0.1:${server.address().port}/${path}`;
    seen.push((await fetch(url, { headers: { connection: "close" } })).status);
    await Promise.all(mock.calls.map(({ result }) => result));
  }
  assert.deepEqual(seen, [200, 404, 200, 200, 404, 429]);
  await store.decrement("absent");
  assert.equal((await store.increment("absent")).totalHits, 1);
});

for (const [name, Keyv] of Object.entries({ five: Keyv5, six: Keyv6 })) {
  test(`Keyv ${name} stores, expires and clears its own keys`, async () => {
    const open = (own) => new Keyv({ store: keyvStore(kv, own), throwOnErrors: true });
    const [keyv, worker, neighbor] = [open(name), open(name), open(`${name}2`)];
    const ttl = async () => kv.ttl((await kv.list({ prefix: `keyv:${name}:` })).entries[0].key);
    await neighbor.set("a", "kept");
    for (const value of [{ list: [1, "é"] }, Buffer.of(0, 255), "", "\ud800", 0, false]) {
      assert.equal(await keyv.set("a", value), true);
      assert.deepEqual(await worker.get("a"), value);
    }
    await keyv.set("a", 1, HOUR + 0.5);
    assert.equal(Math.round((await ttl()) / HOUR), 1);
    await keyv.set("a", 1, 0);
    // For Keyv 5, a TTL of 0 means that the key does not expire. Keyv 6 deletes the key instead.
    if (Keyv === Keyv6) {
      assert.equal(await worker.get("a"), undefined);
      await keyv.set("a", 1);
    }
    assert.equal(await ttl(), undefined);
    assert.deepEqual(await keyv.get(["a", "b"]), [1, undefined]);
    assert.deepEqual([await keyv.has("a"), await keyv.has("b")], [true, false]);
    assert.deepEqual([await keyv.delete("a"), await keyv.delete("a")], [true, false]);
    await keyv.set("a", 1);
    await keyv.clear();
    assert.deepEqual([await worker.get("a"), await neighbor.get("a")], [undefined, "kept"]);
  });
}

test("cache-manager computes a value once for all workers", async () => {
  const open = () => createCache({ stores: [new Keyv6({ store: keyvStore(kv, "managed") })] });
  assert.equal(await open().wrap("a", () => "first", HOUR), "first");
  assert.equal(await open().wrap("a", () => "second", HOUR), "first");
});
