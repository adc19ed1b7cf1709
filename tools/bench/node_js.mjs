// The Node.js process of scenarios/node_js.py. Each line of its input names a call, the number of
// calls in flight and the seconds. The answer has the fields of a Figure (figures.py).
import { createInterface } from "node:readline";

const [library, target] = process.argv.slice(1);
const [KEYS, TEXT, TTL_MS] = [1000, "x".repeat(256), 36_000_000];

async function callsOfKvorum() {
  const { Cache, Counter, Kvorum, RateLimiter, SessionStore } = await import("kvorum");
  const kv = await Kvorum.connect({ addresses: target.split(",") });
  const sessions = new SessionStore(kv, { ttlMs: TTL_MS });
  const limiter = new RateLimiter(kv, "api", { limit: 100, windowMs: 60_000 });
  const pages = new Cache(kv, "pages", { ttlMs: TTL_MS });
  const views = new Counter(kv, "views");
  const token = await sessions.create("ann");
  return {
    put: (key) => kv.put(key, TEXT),
    get: (key) => kv.get(key),
    async request(key) {
      if (!(await sessions.refresh(token))) throw new Error("the session has ended");
      await limiter.check(key);
      await pages.getOrCompute("page", ["page"], () => TEXT);
      await views.add();
    },
  };
}

async function callsOfEtcd() {
  const etcd = new (await import("etcd3")).Etcd3({ hosts: target.split(",") });
  return { put: (key) => etcd.put(key).value(TEXT).exec(), get: (key) => etcd.get(key).string() };
}

async function measure(call, inFlight, seconds) {
  const clock = () => performance.now() / 1000;
  const [cpuBefore, begin, end] = [process.cpuUsage(), clock() + seconds / 5, clock() + seconds];
  const took = [];
  let calls = 0;
  async function caller() {
    for (let ended = -Infinity; ended < end; ) {
      const started = clock();
      await call(`bench:${calls++ % KEYS}`);
      if ((ended = clock()) >= begin) took.push(ended - started);
    }
  }
  await Promise.all(Array.from({ length: inFlight }, caller));
  const { user, system } = process.cpuUsage(cpuBefore);
  return { took, seconds: clock() - begin, calls, errors: 0, cpu_seconds: (user + system) / 1e6 };
}

const calls = await (library === "etcd3" ? callsOfEtcd() : callsOfKvorum());
await Promise.all(Array.from({ length: KEYS }, (_, number) => calls.put(`bench:${number}`)));
console.log("ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [name, inFlight, seconds] = JSON.parse(line);
  console.log(JSON.stringify(await measure(calls[name], inFlight, seconds)));
}
process.exit();
