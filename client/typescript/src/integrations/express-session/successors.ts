// Remembers for a minute which IDs continue a session of Express. A logout with the old ID may still
// be running, and must end them too. HASH is that of the old ID:
//
//     expiring:NAME:replacing:HASH   `regenerate` is about to delete the session
//     expiring:NAME:replaced:HASH    the next ID of this session, or false if the user has left
//
// The second kind forms a chain, to whose end each request appends. So a replacement and a logout
// always notice each other, also if several requests replace one ID at the same time.
//
// The next ID of a session without a user is in an array. A logout does not follow it, because it
// may become that of a login.
import { positive } from "../../base/arguments.js";
import type { Kvorum } from "../../calls/client.js";
import { fromJson, sha256, toJson, utf8 } from "../../base/encoding.js";
import { RETIRED_MS } from "../../patterns/sessions.js";

export class Successors {
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
  ) {}

  /** Without this record, a second `regenerate` could not tell a double click from a logout. */
  async announce(old: string): Promise<void> {
    await this.kv.txn(
      { operations: [put(this.keyOf("replacing", old), true)] },
      { useHeadroom: true },
    );
  }

  /** Whether another request has begun to replace the ID, or has done so. */
  async isAnnounced(old: string): Promise<boolean> {
    const keys = [this.keyOf("replacing", old), this.keyOf("replaced", old)];
    return (await Promise.all(keys.map((key) => this.kv.get(key)))).some(Boolean);
  }

  /** Appends an ID, or false for a logout. Returns the earlier IDs, and whether the user has left. */
  async add(old: string, next: string | false): Promise<{ earlier: string[]; hasLeft: boolean }> {
    const chain = [old];
    // The option `genid` of express-session may repeat an ID, which must not close the chain.
    while (!next || !chain.includes(next)) {
      const key = this.keyOf("replaced", chain.at(-1)!);
      const adding = { checks: [{ key, exists: false }], operations: [put(key, next)] };
      if ((await this.kv.txn(adding, { useHeadroom: !next })).succeeded) break;
      const record = await this.kv.get(key);
      if (!record) continue;
      const id = fromJson<unknown>(record.value);
      if (Array.isArray(id))
        await this.kv.txn({ operations: [put(key, false)] }, { useHeadroom: true });
      if (typeof id !== "string" || chain.includes(id))
        return { earlier: chain.slice(1), hasLeft: true };
      chain.push(id);
    }
    return { earlier: chain.slice(1), hasLeft: false };
  }

  /** Offers the ID of a visitor's copy. Returns the first such ID, or undefined if the visitor has left. */
  async firstCopy(old: string, next: string): Promise<string | undefined> {
    const key = this.keyOf("replaced", old);
    const adding = { checks: [{ key, exists: false }], operations: [put(key, [next])] };
    if ((await this.kv.txn(adding)).succeeded) return next;
    const record = await this.kv.get(key);
    const first = record && fromJson<unknown>(record.value);
    return Array.isArray(first) ? first[0] : undefined;
  }

  private keyOf(kind: "replacing" | "replaced", old: string): Buffer {
    return utf8(`expiring:${this.name}:${kind}:${sha256(old).toString("hex")}`);
  }
}

function put(key: Buffer, value: string | boolean | [string]) {
  return { put: { key, value: toJson(value), ttlMs: positive(RETIRED_MS) } };
}
