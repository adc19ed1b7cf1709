// Finds the records that an index of an earlier version leaves out for null in a later field.
// docs/patterns/protocol.md describes the witness of such an index, and the shared check.
import type { Kvorum } from "../client.js";
import { fromJson, toJson, utf8 } from "../encoding.js";
import type { Record as StoredRecord } from "../generated/kvorumpb/v1/command.js";
import { sleep } from "../timers.js";
import { type Definition, WITNESS } from "./index-definitions.js";
import type { Selection } from "./index-search.js";
import { partsOf } from "./index-values.js";

const STEP_RECORDS = 4000;
const LEASE_MS = 2000n;
const POLL_MS = 200;

export class Gaps {
  private readonly index: string;

  /** `isGap` gets the records of the collection that have no entry in the index. */
  constructor(
    private readonly kv: Kvorum,
    private readonly collection: string,
    private readonly name: string,
    private readonly isGap: (record: StoredRecord) => boolean,
  ) {
    this.index = `${collection}:${name}`;
  }

  /** Looks for a gap whose first field is selected. Several pages have no common revision. */
  async inWitness(witness: Definition, { value, range }: Selection) {
    const bound = (given: Buffer, suffix: string) => {
      const [first] = given[0] === 0 ? partsOf(given) : [];
      // Without a type, the witness has the text of a time.
      return utf8(first && (witness.types[0] || first[0] !== "d") ? `\0${first}${suffix}` : "");
    };
    const [start, end] = [bound(value ?? range!.start, ""), bound(value ?? range!.end, "~")];
    const index = { index: this.index + WITNESS, range: { start, end } };
    for (let pageToken = ""; ; ) {
      const page = await this.kv.list({ index, pageToken, pageSize: 10_000, keysOnly: true });
      const hasGaps = this.withoutEntry(page.records).length > 0;
      const revision = pageToken || page.revision < 0n ? undefined : page.revision;
      pageToken = page.nextPageToken;
      if (hasGaps || !pageToken) return { hasGaps, revision };
    }
  }

  /** Returns whether a page of records has a gap, and its cursor. */
  async inPage(options: { pageSize?: number; pageToken?: string; revision?: bigint }) {
    const request = { prefix: utf8(`${this.collection}:`), ...options };
    let page = await this.kv.list({ ...request, keysOnly: true });
    if (this.withoutEntry(page.records).length) page = await this.kv.list(request);
    const hasGaps = this.withoutEntry(page.records).some(this.isGap);
    return { hasGaps, cursor: page.nextPageToken };
  }

  /**
   * Checks the next records, or waits while another search does. The lease only saves work.
   * Calls `finish` with the result after the last step.
   */
  async step(revision: bigint, finish: (hasGaps: boolean) => Promise<void>): Promise<void> {
    const key = utf8(`collection:${this.collection}:check:${this.name}`);
    const [lease, version] = [utf8(`${key}:lease`), `${revision}`];
    if (await this.kv.get(lease)) return sleep(POLL_MS);
    const { succeeded, results } = await this.kv.txn({
      checks: [{ key: lease, exists: false }],
      operations: [{ put: { key: lease, value: toJson(null), ttlMs: LEASE_MS } }, { get: { key } }],
    });
    if (!succeeded) return;
    const record = results[1].get!.record;
    const stored = record && fromJson<{ version: string; cursor: string }>(record.value);
    const pageToken = stored?.version === version ? stored.cursor : "";
    const { hasGaps, cursor } = await this.inPage({ pageSize: STEP_RECORDS, pageToken });
    const isLast = hasGaps || !cursor;
    const put = { key, value: toJson({ version, cursor }) };
    try {
      if (isLast) await finish(hasGaps);
    } finally {
      const operations = [{ delete: { key: lease } }, isLast ? { delete: { key } } : { put }];
      await this.kv.txn({ operations });
    }
  }

  private withoutEntry(records: StoredRecord[]): StoredRecord[] {
    return records.filter(({ indexEntries }) => !indexEntries.some((e) => e.index === this.index));
  }
}
