// Checks the example against the test vectors, whose path is the argument.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { below, escapePart, fromJson, toJson, unescapePart } from "../encoding.js";
import { storedTag } from "../patterns/cache.js";
import { indexValue } from "../patterns/collection.js";
import { evaluate } from "../patterns/flags.js";
import { keysOf, tokenOf } from "../patterns/sessions.js";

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
for (const { value, hex } of vectors.index_values) {
  assert.equal(indexValue(value).toString("hex"), hex);
}
for (const { random_hex, token, life_key } of vectors.sessions) {
  assert.equal(tokenOf(Buffer.from(random_hex, "hex")), token);
  assert.equal(keysOf("session", token).life.toString(), life_key);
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
