// Tests `instanceof` between two copies of the package. The arguments are its module and a target.
import assert from "node:assert/strict";
import { cpSync } from "node:fs";
import { dirname } from "node:path";
import { pathToFileURL } from "node:url";

const [module, target] = process.argv.slice(2);
cpSync(dirname(module), "second-bundle", { recursive: true });
const first = await import(pathToFileURL(module));
const second = await import(pathToFileURL("second-bundle/index.js"));
assert.notEqual(first.KvorumError, second.KvorumError);
process.on("warning", assert.fail);

const kv = await first.Kvorum.connect({ target });
const error = await new first.Counter(kv, "seats").addNumber(1, { max: 0 }).catch((one) => one);
class Own extends first.KvorumError {}
class Sibling extends first.KvorumError {}
class Child extends Own {}
class OwnBatch extends second.BatchInterrupted {}

const ERRORS = [first.KvorumError, second.KvorumError];
const BATCHES = [first.BatchInterrupted, second.BatchInterrupted];
const ALL = [...ERRORS, ...BATCHES, Own, Sibling, Child, OwnBatch];
const OTHERS = [undefined, null, 7, "a", Object.create(null), new Error(), { ...error }];
for (const [value, expected] of [
  [error, ERRORS],
  [new Own(error.cause), [...ERRORS, Own]],
  [new Child(error.cause), [...ERRORS, Own, Child]],
  [new first.BatchInterrupted(1, error), BATCHES],
  [new OwnBatch(1, error), [...BATCHES, OwnBatch]],
  ...[...OTHERS, first.KvorumError.prototype].map((other) => [other, []]),
]) {
  const found = ALL.filter((kind) => value instanceof kind);
  assert.deepEqual(found, expected);
}

// `find` refuses an object that it does not recognize as a range.
const users = await first.Collection.open(kv, "user", { age: { fields: ["age"], unique: false } });
await users.find("age", second.range());
await kv.close();
