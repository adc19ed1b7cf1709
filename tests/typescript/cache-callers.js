// Tests how the callers of a cache share their work. The arguments are the module of the package,
// a target, and the name of a scenario.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { mock } from "node:test";
import timers from "node:timers";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";
import { runInNewContext } from "node:vm";

const [module, target, scenario] = process.argv.slice(2);
if (scenario === "deletion") {
  // No timer may end the first computation in the place of the deletion.
  timers.setTimeout = (run, ms, ...rest) => setTimeout(run, ms === 600_000 ? 1e9 : ms, ...rest);
}
const { Cache, Kvorum } = await import(pathToFileURL(module));
const [kv, otherKv] = await Promise.all([1, 2].map(() => Kvorum.connect({ target })));
const open = (client = kv, options = { ttlMs: 900_000 }) => new Cache(client, scenario, options);
/** A cache with its own client behaves like that of another process. */
const [cache, other] = [open(), open(otherKv)];

const calls = { sent: 0, answered: 0 };
for (const name of ["get", "txn"]) {
  const send = kv[name].bind(kv);
  kv[name] = (...given) => (calls.sent++, send(...given).finally(() => calls.answered++));
}

async function until(condition) {
  while (!condition()) await sleep(1);
  await setImmediate();
}

/** Returns a function for `getOrCompute`. The test ends each of its `runs`. */
function computation() {
  const compute = () => new Promise((resolve, reject) => compute.runs.push({ resolve, reject }));
  compute.runs = [];
  return compute;
}

/** Starts callers, and waits until all of them have missed the entry. */
async function miss(count, compute, create = open) {
  const expected = calls.answered + count;
  const results = Array.from({ length: count }, () => create().getOrCompute("a", ["t"], compute));
  await until(() => calls.answered >= expected && calls.sent === calls.answered);
  return results;
}

function random(seed) {
  return (below) => ((seed = (seed * 48_271) % 2_147_483_647) >> 8) % below;
}

/** Like `fetch`, it refuses an aborted signal at once. The test ends each of the `queries`. */
function query(signal, queries) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    signal.addEventListener("abort", () => reject(signal.reason));
    queries.push({ signal, resolve });
  });
}

/**
 * The visitor who computes leaves, and so do any of those who wait. The model: each visitor gets the
 * value or its own error. `visit` returns the function for `getOrCompute`.
 */
async function leave(visit) {
  const next = random(7);
  for (let round = 0; round < 12; round++) {
    const [queries, visitors, outcomes] = [[], [], []];
    for (let count = 2 + next(8); count; count--) {
      const visitor = new AbortController();
      visitors.push(visitor);
      const [result] = await visit(visitor.signal, queries, (compute) => miss(1, compute));
      outcomes.push(result.catch((error) => error));
      await until(() => queries.length);
    }
    const name = ["ResponseAborted", "CanceledError", "Error"][round % 3];
    for (const visitor of visitors.filter((_, i) => !i || next(3))) {
      visitor.abort(Object.assign(new Error("left"), { name }));
    }
    let isDone = false;
    const all = Promise.all(outcomes).finally(() => (isDone = true));
    await until(() => isDone || queries.length > 1);
    queries[1]?.resolve("value");
    for (const [i, outcome] of (await all).entries()) {
      assert.ok(outcome === "value" || outcome === visitors[i].signal.reason, `${round} ${i}`);
    }
    assert.ok(queries.length <= 2);
    await other.delete("a");
  }
}

const SCENARIOS = {
  visitors_leave: () => leave((signal, queries, start) => start(() => query(signal, queries))),

  /** All visitors pass the same function, which finds the signal of the request by itself. */
  async signal_in_context() {
    const request = new AsyncLocalStorage();
    const compute = () => query(...request.getStore());
    await leave((signal, queries, start) => request.run([signal, queries], start, compute));
  },

  /** One message of the store can resume several requests in the same turn of the event loop. */
  async simultaneous_visitors() {
    const [request, queries] = [new AsyncLocalStorage(), []];
    const compute = () => query(request.getStore(), queries);
    const visitors = Array.from({ length: 5 }, () => new AbortController());
    const started = visitors.map(({ signal }) => request.run(signal, miss, 1, compute));
    const settled = Promise.allSettled((await Promise.all(started)).flat());
    await until(() => queries.length);
    visitors.find(({ signal }) => signal === queries[0].signal).abort("left");
    await Promise.race([settled, until(() => queries.length > 1)]);
    queries[1]?.resolve("value");
    const outcomes = (await settled).map(({ value, reason }) => value ?? reason);
    assert.deepEqual(outcomes.toSorted(), ["left", ...Array(4).fill("value")]);
  },

  /** The visitors give up in the order in which they came, as with `AbortSignal.timeout`. */
  async timeouts() {
    const [queries, outcomes] = [[], []];
    const visitors = Array.from({ length: 6 }, () => new AbortController());
    for (const { signal } of visitors) {
      const [result] = await miss(1, () => query(signal, queries));
      outcomes.push(result.catch((error) => error));
      await until(() => queries.length);
    }
    visitors[0].abort("late");
    await until(() => queries.length > 1);
    for (const visitor of visitors.slice(1, 4)) visitor.abort("late");
    queries[1].resolve("value");
    assert.deepEqual(await Promise.all(outcomes), ["late", ...Array(5).fill("value")]);
  },

  async failing_query() {
    for (const delay of [() => {}, () => sleep(5)]) {
      let runs = 0;
      const fail = async () => {
        runs++;
        await delay();
        throw new URIError("the database is overloaded");
      };
      // The lease of another process lets all callers join before the first one computes.
      const blocking = computation();
      const blocked = assert.rejects(other.getOrCompute("a", ["t"], blocking));
      await until(() => blocking.runs.length);
      const results = [];
      for (let i = 0; i < 20; i++) results.push(...(await miss(1, () => fail())));
      blocking.runs[0].reject(new Error());
      await Promise.all([blocked, ...results.map((result) => assert.rejects(result, URIError))]);
      assert.equal(runs, 2);
    }
  },

  /** The first failure opens a circuit breaker, which then refuses each query at once. */
  async circuit_breaker() {
    const [compute, error] = [computation(), new URIError("the breaker is open")];
    const results = await miss(1, compute);
    await until(() => compute.runs.length);
    let runs = 0;
    results.push(...(await miss(40, () => (runs++, Promise.reject(error)))));
    compute.runs[0].reject(error);
    await Promise.all(results.map((result) => assert.rejects(result, URIError)));
    assert.equal(runs, 9);
  },

  /** In an outage, a second attempt would double the time until the callers get their error. */
  async failing_store() {
    const [send, leasing] = [kv.txn, computation()];
    kv.txn = (transaction) => (transaction.checks ? leasing() : send(transaction));
    const results = [];
    for (let i = 0; i < 5; i++) results.push(...(await miss(1, () => i)));
    leasing.runs[0].reject(new URIError("the store is down"));
    await Promise.all(results.map((result) => assert.rejects(result, URIError)));
  },

  async copies() {
    const compute = computation();
    const results = await miss(200, compute);
    await until(() => compute.runs.length);
    compute.runs[0].resolve({ list: [1] });
    // Each caller changes its value at once.
    const lengths = results.map(async (result) => (await result).list.push(2));
    assert.deepEqual(await Promise.all(lengths), Array(200).fill(2));
    assert.deepEqual([compute.runs.length, calls.sent], [1, 200 + 2]);
    assert.deepEqual(await other.get("a"), { list: [1] });
  },

  async error() {
    const [compute, error] = [computation(), new Error("the database is overloaded")];
    const results = await miss(40, compute);
    await until(() => compute.runs.length);
    const settled = Promise.allSettled(results);
    compute.runs[0].reject(error);
    await until(() => compute.runs.length === 2);
    compute.runs[1].reject(error);
    for (const { reason } of await settled) assert.equal(reason, error);
    assert.equal(await cache.getOrCompute("a", ["t"], () => 2), 2);
  },

  async abort() {
    const compute = computation();
    const [first] = await miss(1, compute);
    await until(() => compute.runs.length);
    let runs = 0;
    const others = await miss(10, () => ++runs);
    compute.runs[0].reject(AbortSignal.abort().reason);
    const aborted = assert.rejects(first, { name: "AbortError" });
    assert.deepEqual(await Promise.all([aborted, ...others]), [undefined, ...Array(10).fill(1)]);
  },

  /** The inner call waits for the end of the lease, and only it keeps the program running. */
  async recursion() {
    const brief = open(kv, { ttlMs: 3000, leaseMs: 100 });
    assert.equal(await brief.getOrCompute("a", [], () => brief.getOrCompute("a", [], () => 1)), 1);
  },

  async fake_timers() {
    mock.timers.enable();
    for (let i = 0; i < 30; i++) assert.equal(await cache.getOrCompute(`${i}`, [], () => i), i);
    await kv.close();
    mock.timers.reset();
  },

  async wait() {
    const compute = computation();
    const computing = other.getOrCompute("a", ["t"], compute);
    await until(() => compute.runs.length);
    const results = await miss(100, assert.fail);
    let most = 0;
    await until(() => ((most = Math.max(most, calls.sent - calls.answered)), calls.sent > 103));
    compute.runs[0].resolve(1);
    assert.deepEqual(await Promise.all([computing, ...results]), Array(101).fill(1));
    assert.ok(most <= 1, `${most} callers poll`);
  },

  async invalidation() {
    const [compute, request, seen] = [computation(), new AsyncLocalStorage(), []];
    const traced = () => (seen.push(request.getStore()), compute());
    const early = await request.run("early", () => miss(20, traced));
    await until(() => compute.runs.length);
    await other.invalidate("t");
    const late = await request.run("late", () => miss(20, traced));
    compute.runs[0].resolve("old");
    await until(() => compute.runs.length > 1);
    compute.runs[1].resolve("new");
    assert.equal(await Promise.race(early), "old");
    assert.deepEqual(await Promise.all(late), Array(20).fill("new"));
    assert.deepEqual(seen, ["early", "late"]);
  },

  /** The value is stored, but the answer arrives only after an invalidation. */
  async late_answer() {
    const send = kv.txn;
    let deliver;
    kv.txn = async (transaction, ...rest) => {
      const result = await send(transaction, ...rest);
      const isStore = transaction.operations.some(({ put }) => put?.metadata);
      if (isStore && !deliver) await new Promise((resolve) => (deliver = resolve));
      return result;
    };
    const first = cache.getOrCompute("a", ["t"], () => "old");
    await until(() => deliver);
    await other.invalidate("t");
    const [second] = await miss(1, () => "new");
    deliver();
    assert.deepEqual([await first, await second], ["old", "new"]);
  },

  async deletion() {
    const compute = computation();
    const [first] = await miss(1, compute);
    await until(() => compute.runs.length);
    await other.delete("a");
    assert.equal(await cache.getOrCompute("a", ["t"], () => "new"), "new");
    compute.runs[0].resolve("old");
    assert.deepEqual([await first, await cache.get("a")], ["old", "new"]);
  },

  async endless_computation() {
    const brief = () => open(kv, { ttlMs: 500, leaseMs: 40 });
    let runs = 0;
    const compute = () => (runs++ ? "value" : new Promise(() => {}));
    const served = [];
    for (const result of await miss(5, compute, brief)) result.then((one) => served.push(one));
    await until(() => served.length === 4);
    assert.deepEqual(served, Array(4).fill("value"));
  },

  async slow_computation() {
    const [compute, options] = [computation(), { ttlMs: 900_000, leaseMs: 1500 }];
    const results = [kv, otherKv].map((one) => open(one, options).getOrCompute("a", [], compute));
    await until(() => compute.runs.length);
    await sleep(1600); // longer than the lease
    assert.equal(compute.runs.length, 1);
    compute.runs[0].resolve(1);
    assert.deepEqual([...(await Promise.all(results)), await cache.get("a")], [1, 1, 1]);
  },

  async equal_hits() {
    const row = (id) => ({ id, at: new Date(id), total: 2n ** 70n, file: Buffer.of(id), no: undefined });
    const bare = Object.assign(Object.create(null), { at: new Date(0) });
    const values = [new Date(5), [row(1), row(2)], [row(1), null, [-0]], bare, { at: "1970-01-01" }];
    for (const [i, value] of values.entries()) {
      const copy = await cache.getOrCompute(`${i}`, [], () => value);
      assert.notEqual(copy, value);
      assert.deepEqual(copy, value);
      assert.deepEqual(await other.getOrCompute(`${i}`, [], assert.fail), value);
      await cache.set("set", value);
      assert.deepEqual(await other.get("set"), value);
    }
    class User {
      createdAt = new Date(5);
      greet() {}
    }
    class Rows extends Array {}
    class Id {
      toJSON = () => "7";
    }
    class Model {
      #fields = { id: new Id(), user: new User() };
      toJSON() {
        return this.#fields;
      }
    }
    const neo4j = {
      Date: class {
        year = 2027;
      },
    };
    const user = { createdAt: new Date(5) };
    const copies = [
      [new User(), user],
      [Rows.of({ users: [new User()] }), [{ users: [user] }]],
      [[new Model()], [{ id: "7", user }]],
      [{ born: new neo4j.Date(), ids: [new Id()] }, { born: { year: 2027 }, ids: ["7"] }],
      [undefined, undefined],
      [[undefined, 1], [undefined, 1]],
    ];
    const closed = await Kvorum.connect({ target });
    await closed.close();
    const inOutage = open(closed, { ttlMs: 900_000, onUnavailable: "compute" });
    for (const [i, [value, copy]] of copies.entries()) {
      const ask = (one, compute = () => sleep(5, value)) => one.getOrCompute(`copy ${i}`, [], compute);
      const results = await Promise.all([cache, cache, inOutage].map((one) => ask(one)));
      assert.deepEqual([...results, await ask(other, assert.fail)], Array(4).fill(copy));
    }
    class Secret {
      #value = 1;
    }
    for (const value of [[new Secret()], { all: new Map() }]) {
      await assert.rejects(cache.getOrCompute("refused", [], () => value), TypeError);
    }
    await assert.rejects(cache.set("refused", undefined), TypeError);
    // In Jest, the result of `fetch` comes from another context.
    const fetched = runInNewContext("({ rows: [{ at: new Date(5) }] })");
    await cache.getOrCompute("fetched", [], () => ({ fetched }));
    assert.deepEqual(await other.get("fetched"), { fetched: { rows: [{ at: new Date(5) }] } });
    // The fake timers of Jest and Vitest replace the class, but a fixture keeps its real date.
    const fixture = { at: new Date(5) };
    const clock = mock.property(globalThis, "Date", class ClockDate extends Date {});
    await cache.getOrCompute("fixture", [], () => fixture);
    const frozen = { at: new Date(5) };
    clock.mock.restore();
    assert.deepEqual(await other.get("fixture"), fixture);
    await cache.getOrCompute("frozen", [], () => frozen);
    assert.deepEqual(await other.get("frozen"), fixture);
  },

  /** The reads never end, and each request is aborted before it could time out. */
  async aborted_requests() {
    const lenient = open(otherKv, { ttlMs: 900_000, onUnavailable: "compute" });
    const read = otherKv.space.read;
    otherKv.space.read = (_method, _request, _partition, limits) => limits.race(new Promise(() => {}));
    for (let value; !value; ) {
      const signal = AbortSignal.timeout(50);
      const request = lenient.getOrCompute("a", [], () => 1, { signal }).catch(() => 0);
      [value] = await Promise.all([request, sleep(60)]);
    }
    otherKv.space.read = read;
  },

  async other_namespace() {
    const far = await Kvorum.connect({ target, namespace: "shop" });
    const name = () => open(far).getOrCompute("name", ["t"], () => "Ann");
    await cache.getOrCompute("page", [], name);
    await cache.invalidate("t");
    assert.equal(await other.get("page"), "Ann");
    await open(far).invalidate("t");
    assert.equal(await other.get("page"), undefined);
    await far.close();
  },

  async hit() {
    await other.set("a", 1, ["t", "u"]);
    const trips = async (call) => ((calls.sent = 0), assert.equal(await call(), 1), calls.sent);
    assert.equal(await trips(() => open().getOrCompute("a", ["u", "t"], assert.fail)), 1);
    assert.equal(await trips(() => cache.get("a")), 2, "only the entry names its tags");
    assert.equal(await trips(() => cache.get("a")), 1);
    await other.set("a", 1, ["v"]);
    await other.invalidate("v");
    assert.equal(await cache.get("a"), undefined);
  },

  /** The model is a version. No read may return one that was invalidated before the read began. */
  async generated() {
    let [version, invalidated, isDone] = [0, 0, false];
    const write = async (next) => {
      for (let i = 0; i < 60; i++) {
        await sleep(next(30));
        const [changed, writer] = [++version, [cache, other][next(2)]];
        await (next(3) ? writer.invalidate("t") : writer.delete("a"));
        invalidated = changed;
      }
      isDone = true;
    };
    const read = async (next) => {
      const compute = async () => {
        const found = version;
        await sleep(next(20));
        if (!next(10)) throw new URIError("the query has failed");
        return found;
      };
      while (!isDone) {
        await sleep(next(10));
        const [oldest, reader] = [invalidated, next(4) ? cache : other];
        const reading = next(5)
          ? reader.getOrCompute("a", next(5) ? ["t"] : ["t", "u"], compute)
          : reader.get("a");
        const found = await reading.catch((error) => assert.ok(error instanceof URIError, error));
        assert.ok((found ?? oldest) >= oldest, `version ${found} after the invalidation ${oldest}`);
      }
    };
    await Promise.all([
      write(random(1)),
      ...Array.from({ length: 16 }, (_, n) => read(random(n + 2))),
    ]);
  },
};

await SCENARIOS[scenario]();
await Promise.all([kv.close(), otherKv.close()]);
