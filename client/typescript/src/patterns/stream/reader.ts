// Lists the stored entries of a stream at the revision of its state, and watches from there on.
import type { Kvorum } from "../../calls/client.js";
import { utf8 } from "../../base/encoding.js";
import { clientError } from "../../base/errors.js";
import type { Record as StoredRecord } from "../../generated/kvorumpb/v1/command.js";
import { type Position, type Stored, type StreamKeys, stateOf } from "./keys.js";

type Records = AsyncGenerator<[record: Stored, number: number], void>;

/** Yields the records after a position, until the end of the stream. Can throw COMPACTED. */
export async function* follow(
  client: Kvorum,
  keys: StreamKeys,
  after: Position | undefined,
  signal: AbortSignal,
): Records {
  const kv = client.within({ signal });
  const range = { start: keys.owner, end: Buffer.concat([keys.state, Buffer.of(0)]) };
  const { records, revision } = await kv.list({ range });
  const state = records.find(({ key }) => key.equals(keys.state));
  if (state) yield* stored(kv, keys, state, after, revision);
  else if (after) throw keys.gap("has expired or was deleted, so it cannot continue after an ID");
  let status = state ? stateOf(state).status : "open";
  const hasOwner = records.some(({ key }) => key.equals(keys.owner));
  if (status === "open" || (status === "writing" && hasOwner)) {
    const prefix = `${keys.prefix}`;
    const watch = client.watch<Buffer>({ prefix, since: revision, type: "bytes", signal });
    for await (const { changes } of watch.revisions()) {
      let hasLostOwner = false;
      for (const { key: name, value, revision } of changes) {
        const key = utf8(name);
        if (key.equals(keys.owner)) hasLostOwner = !value && status === "writing";
        else if (!value) continue;
        else if (key.equals(keys.state)) status = stateOf({ key, value, revision }).status;
        else yield [{ key, value, revision, updateTimeMs: watch.logTimeMs }, keys.numberOf(key)];
      }
      if (hasLostOwner || status === "ended") break;
    }
  }
  if (status === "ended") return;
  throw clientError("STREAM_FAILED", `the writer of ${keys.shown} has failed before its end`);
}

/** The list has the bounds of the state. Otherwise it would pass all trimmed entries on the node. */
export async function newest(kv: Kvorum, keys: StreamKeys, count: number) {
  const { record, revision } = await kv.read({ key: keys.state });
  const { first, last } = record ? stateOf(record) : { first: 1, last: 0 };
  const start = Math.max(first, last - count + 1);
  if (start > last) return [];
  const range = { start: keys.entry(start), end: keys.entry(last + 1) };
  const { records } = await kv.listWhole({ range, revision, pageSize: count });
  return Array.from({ length: last - start + 1 }, (_, i): [Stored, number] => {
    if (records[i]?.key.equals(keys.entry(start + i))) return [records[i], start + i];
    throw keys.gap(`has lost its entry ${start + i}`);
  });
}

/** The record at the position proves that the ID is of this stream. */
async function* stored(
  kv: Kvorum,
  keys: StreamKeys,
  state: StoredRecord,
  after: Position | undefined,
  revision: bigint,
): Records {
  const { first, last } = stateOf(state);
  const foreign = () =>
    keys.gap("has no entry with this ID, which is of an earlier or another one");
  if (after && after.number > last) throw foreign();
  if (after && after.number < first) {
    if (after.revision < state.createdRevision || after.revision > state.revision) throw foreign();
    if (after.number < first - 1) throw keys.gap("has lost the next entries, because of maxLength");
  }
  let expected = Math.max(after?.number ?? first, first);
  const range = { start: keys.entry(expected), end: keys.entry(last + 1) };
  for (let pageToken = ""; expected <= last;) {
    const page = await kv.list({ range, revision, pageToken });
    for (const record of page.records) {
      if (keys.numberOf(record.key) !== expected) throw keys.gap(`has lost its entry ${expected}`);
      if (expected !== after?.number) yield [record, expected];
      else if (record.revision !== after.revision || record.updateTimeMs !== after.timeMs)
        throw foreign();
      expected++;
    }
    pageToken = page.nextPageToken;
    if (!pageToken && expected <= last) throw keys.gap(`has lost its entry ${expected}`);
  }
}
