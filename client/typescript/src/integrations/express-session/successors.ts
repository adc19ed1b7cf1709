// Remembers for a minute what has become of the ID of an Express session, because requests with this
// ID may still be running. The record `expiring:NAME:replaced:HASH` has one of these JSON values:
//
//     an ID   of the same user's session, which a logout with the old ID ends
//     true    a login has replaced the ID. The old ID has no power over the new session
//     false   a logout has arrived with the old ID, so the session gets no further ID
import { positive } from "../../base/arguments.js";
import type { Kvorum } from "../../calls/client.js";
import { fromJson, sha256, toJson, utf8 } from "../../base/encoding.js";
import { RETIRED_MS } from "../../patterns/sessions.js";

type Successor = string | boolean;

export class Successors {
  constructor(
    private readonly kv: Kvorum,
    private readonly name: string,
  ) {}

  async get(old: string): Promise<Successor | undefined> {
    const record = await this.kv.get(this.keyOf(old));
    return record && fromJson<Successor>(record.value);
  }

  async noteLogin(old: string): Promise<void> {
    await this.kv.txn({ operations: [this.put(old, true)] });
  }

  /** Stores the value if it is the first one. Otherwise, returns the earlier one. */
  async add(old: string, value: Successor): Promise<Successor | undefined> {
    const checks = [{ key: this.keyOf(old), exists: false }];
    const added = await this.kv.txn(
      { checks, operations: [this.put(old, value)] },
      { useHeadroom: value === false },
    );
    return added.succeeded ? undefined : this.get(old);
  }

  private put(old: string, value: Successor) {
    return { put: { key: this.keyOf(old), value: toJson(value), ttlMs: positive(RETIRED_MS) } };
  }

  private keyOf(old: string): Buffer {
    return utf8(`expiring:${this.name}:replaced:${sha256(old).toString("hex")}`);
  }
}
