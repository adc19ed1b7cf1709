// Checks the example against the test vectors, whose path is the argument, and checks its parsers.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { below, escapePart, fromJson, toJson, unescapePart } from "../base/encoding.js";
import { complete } from "../transport/options.js";
import { partitionOf } from "../base/partitions.js";
import { storedTag } from "../patterns/cache/cache.js";
import { indexValue } from "../patterns/collection/collection.js";
import { evaluate } from "../patterns/flags/flags.js";
import { keysOf, tokenOf } from "../patterns/sessions.js";
import { StreamKeys } from "../patterns/stream/keys.js";

const vectors = JSON.parse(readFileSync(process.argv[2], "utf8"), (_, value) =>
  value?.integer ? BigInt(value.integer) : value?.time ? new Date(value.time) : value,
);

for (const { text, escaped } of vectors.escapes) {
  assert.deepEqual([escapePart(text), unescapePart(escaped)], [escaped, text]);
}
for (const { prefix, text, times, key } of vectors.hashed_keys) {
  const whole = text.repeat(times);
  assert.equal(below(prefix, whole).toString(), key ?? prefix + escapePart(whole));
}
for (const { text, times, tag } of vectors.hashed_tags) {
  assert.equal(storedTag(text.repeat(times)), tag ?? text.repeat(times));
}
for (const { key, count, partition } of vectors.partitions) {
  assert.equal(partitionOf(Buffer.from(key), count), partition);
}
for (const { value, hex } of vectors.index_values) {
  assert.equal(indexValue(value).toString("hex"), hex);
}
for (const { random_hex, token, life_key } of vectors.sessions) {
  assert.equal(tokenOf(Buffer.from(random_hex, "hex")), token);
  assert.equal(keysOf("session", token).life.toString(), life_key);
}
for (const { name, prefix } of vectors.streams) {
  assert.equal(new StreamKeys(name).prefix.toString(), prefix);
}
for (const { flag, user, attributes, ...expected } of vectors.decisions) {
  const {
    enabled,
    bucket = null,
    variant = null,
  } = evaluate(vectors.flags[flag], user, attributes);
  assert.deepEqual({ enabled, bucket, variant }, expected);
}

assert.throws(() => fromJson(Buffer.from('{"id": 9007199254740993}')), /"id" is NaN or beyond/);
for (const value of [NaN, Infinity, "\ud800"]) assert.throws(() => toJson([value]), RangeError);
for (const value of [1.5, 2 ** 53, -(2 ** 53), 2n ** 63n, "\ud800"]) {
  assert.throws(() => indexValue(value), RangeError);
}

class Money {
  toJSON = () => "1.50";
}
const changed = {
  BigInt: 1n,
  Date: new Date(),
  Error: new Error(),
  Function: () => 1,
  Map: new Map(),
  Money: new Money(),
  Promise: Promise.resolve(),
  Set: new Set(),
  Symbol: Symbol(),
  Uint8Array: Buffer.alloc(1),
};
for (const [type, value] of Object.entries(changed)) {
  assert.throws(() => toJson(value), RegExp(`the value has the type ${type},`));
  assert.throws(() => toJson([{ a: value }]), RegExp(`"a" has the type ${type},`));
}
for (const value of [undefined, [undefined], Array(1)]) {
  assert.throws(() => toJson(value), /Undefined/);
}
assert.throws(() => fromJson(Buffer.from('"\xff"', "latin1")), /UTF-8/);
class User {
  name = "ann";
  age = undefined;
}
assert.equal(`${toJson([new User(), Object.create(null), null])}`, '[{"name":"ann"},{},null]');

const env = { KVORUM_TARGET: "kvorum://h1:1,h2,[::1]/shop\n", KVORUM_TLS: "on", KVORUM_TOKEN: "t" };
const { addresses, namespace, tls, token } = complete({ tokenFile: "file" }, env);
assert.deepEqual(addresses, ["h1:1", "h2:7100", "[::1]:7100"]);
assert.deepEqual([namespace, Boolean(tls), token], ["shop", true, undefined]);
assert.deepEqual(complete({ addresses }, env), { addresses });
assert.throws(() => complete({ namespace: "other" }, env), /names the namespace "shop"/);
assert.throws(() => complete({}, { ...env, KVORUM_TLS: "maybe" }), /on or off/);
for (const target of [
  "",
  "memory:",
  "data",
  "./data",
  "http://h:1",
  "kvorum://",
  "kvorum://h/a/3",
]) {
  assert.throws(() => complete({ target }, {}), /target/);
}
