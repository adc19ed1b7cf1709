// Finds the records that an index of an earlier version leaves out for null in a later field.
// docs/patterns/protocol.md describes the witness of such an index, and the shared check.
import type { Kvorum } from "../client.js";
import { fromJson, prefixRange, toJson, utf8 } from "../encoding.js";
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

  /** Returns the parts of the witness that can have a gap whose first field is selected. */
  inWitness(witness: Definition, { value, range }: Selection) {
    const firstOf = (bound: Buffer) => (bound[0] === 0 && partsOf(bound)[0]) || "";
    const [low, high] = [firstOf(value ?? range!.start), firstOf(value ?? range!.end)];
    const ranges = [{ start: utf8(low && `\0${low}`), end: utf8(high && `\0${high}~`) }];
    // Version 0.12.0 converts the field of a model to the type of the index, but not of the witness.
    const [type] = witness.types;
    const isText = type ? type === "integer" : low[0] === "d" || high[0] === "d";
    if ((low || high) && (isText || type === "text"))
      ranges.push(prefixRange(isText ? "\0s" : "\0c"));
    return ranges.map((one) => ({ index: this.index + WITNESS, range: one }));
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
