// Makes generated calls until its input ends, and prints each one as a line of a history, in the
// format of tools/linearizability/histories.py.
import { Kvorum, KvorumError } from "../index.js";
import type { Record as StoredRecord } from "../generated/kvorumpb/v1/command.js";

const { seed, targets } = JSON.parse(process.argv[2]) as { seed: number; targets: string[] };
const CALLERS = 4;
/** New keys after this number of calls keep the search of the checker short. */
const EPOCH_CALLS = 400;
let [isEnding, calls] = [false, 0];
process.stdin.on("end", () => (isEnding = true)).resume();

type Step = { kind: "Get" | "Put" | "Delete" | "Add"; key: string; value?: string; amount?: 1 };
type Check = { key: string; revision: number };

function generator(state: number): (count: number) => number {
  return (count) => {
    state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((state / 2 ** 32) * count);
  };
}

function seen(record?: StoredRecord) {
  if (!record) return null;
  const numbers = [record.revision, record.createdRevision, record.version].map(Number);
  return [JSON.parse(record.value.toString()), ...numbers];
}

function operationOf({ kind, key: text, value }: Step) {
  const key = Buffer.from(text);
  if (kind === "Put") return { put: { key, value: Buffer.from(JSON.stringify(value)) } };
  if (kind === "Add") return { add: { key, amount: 1n } };
  return kind === "Get" ? { get: { key } } : { delete: { key } };
}

async function execute(kv: Kvorum, steps: Step[], checks: Check[]) {
  if (steps.length === 1 && steps[0].kind === "Get") {
    return { revision: null, results: [seen(await kv.get(Buffer.from(steps[0].key)))] };
  }
  const { succeeded, revision, results } = await kv.txn({
    checks: checks.map((check) => ({
      key: Buffer.from(check.key),
      revision: BigInt(check.revision),
    })),
    operations: steps.map(operationOf),
  });
  if (!succeeded) return { refused: 0 };
  const resultOf = ({ get, add, delete: deletion }: (typeof results)[number]) =>
    get ? seen(get.record) : add ? Number(add.value) : (deletion?.deleted ?? null);
  return { revision: Number(revision), results: results.map(resultOf) };
}

async function caller(kv: Kvorum, client: string, below: (count: number) => number) {
  const revisions = new Map<string, number>();
  for (let number = 0; !isEnding; number++) {
    const [epoch, value] = [Math.floor(calls++ / EPOCH_CALLS), `${client}-${number}`];
    const [key, counter] = [`r${epoch}:${below(3)}`, `n${epoch}:${below(2)}`];
    const pair = [`p${epoch}:1`, `p${epoch}:2`];
    const choices: [Step[], Check[]?][] = [
      [[{ kind: "Get", key }]],
      [[{ kind: "Put", key, value }]],
      [[{ kind: "Put", key, value }], [{ key, revision: revisions.get(key) ?? 0 }]],
      [[{ kind: "Delete", key }]],
      [[{ kind: "Add", key: counter, amount: 1 }]],
      [[{ kind: "Get", key: counter }]],
      [pair.map((one) => ({ kind: "Put", key: one, value }))],
      [pair.map((one) => ({ kind: "Get", key: one }))],
    ];
    const [operations, checks = []] = choices[below(choices.length)];
    const invoked = performance.now() / 1000;
    let [response, outcome, error] = [null as object | null, "returned", ""];
    try {
      const answer = (response = await execute(kv, operations, checks));
      const [first] = answer.results ?? [];
      if (Array.isArray(first)) revisions.set(operations[0].key, first[1]);
    } catch (failure) {
      if (!(failure instanceof KvorumError)) throw failure;
      outcome = failure.mayBeApplied ? "unknown" : "failed";
      error = `${failure.reason}: ${failure.message}`;
    }
    const returned = performance.now() / 1000;
    const record = { client, invoked, returned, checks, operations, outcome, response, error };
    console.log(JSON.stringify(record));
  }
}

await Promise.all(
  targets.map(async (target, index) => {
    // The first client outlasts each fault. The others also give up calls.
    const kv = Kvorum.open({ target, timeoutMs: index ? 1500 : 60_000 });
    const callers = Array.from({ length: CALLERS }, (_, number) =>
      caller(kv, `c${index}.${number}`, generator(seed * 1009 + index * 101 + number * 7919)),
    );
    await Promise.all(callers);
    await kv.close();
  }),
);
