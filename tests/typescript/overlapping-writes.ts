// Starts rounds of overlapping writes to a few keys, and compares the store with a Map.
import assert from "node:assert/strict";
import type { Kvorum } from "../calls/client.js";
import { batchGet, batchPut } from "../patterns/batch.js";

const KEYS = ["o:a:1", "o:a:2", "o:b:1", "o:b:2"];
/** Both sides of the limit for the stream, and a value that needs many frames. */
const SIZES = [1, 1, 1, 1, 1000, 60_000, 70_000, 300_000];

export async function round(kv: Kvorum, seed: number): Promise<void> {
  const below = (count: number) => {
    seed = (Math.imul(seed, 1664525) + 1013904223) >>> 0;
    return Math.floor((seed / 2 ** 32) * count);
  };
  await kv.deletePrefix("o:");
  const model = new Map<string, string>();
  const writes: Promise<unknown>[] = [];
  const expect = (write: Promise<unknown>, expected: unknown) =>
    writes.push(write.then((result) => assert.equal(result, expected)));

  for (let number = 0; number < 40; number++) {
    const [key, other] = [KEYS[below(4)], KEYS[below(4)]];
    const value = `${number}:`.padEnd(SIZES[below(SIZES.length)], "x");
    const kind = below(12);
    if (kind < 5) {
      writes.push(kv.put(key, value));
      model.set(key, value);
    } else if (kind < 8) {
      expect(kv.delete(key), model.delete(key));
    } else if (kind < 10) {
      expect(kv.put(key, value, { ifAbsent: true }).then(Boolean), !model.has(key));
      if (!model.has(key)) model.set(key, value);
    } else if (kind < 11) {
      writes.push(batchPut(kv, { [key]: value, [other]: value }));
      model.set(key, value).set(other, value);
    } else {
      const prefix = key.slice(0, 2 + 2 * below(2));
      const deleted = KEYS.filter((one) => one.startsWith(prefix) && model.delete(one));
      expect(kv.deletePrefix(prefix), deleted.length);
    }
    if (!below(8)) await new Promise((resolve) => setTimeout(resolve, below(5)));
  }
  await Promise.all(writes);
  const numberOf = (value?: string) => value?.split(":")[0];
  assert.deepEqual(
    (await batchGet<string>(kv, KEYS)).map(numberOf),
    KEYS.map((key) => numberOf(model.get(key))),
  );
}
