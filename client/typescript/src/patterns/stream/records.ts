// Lists the stored entries of a stream at the revision of its state, and watches from there on.
import type { Kvorum } from "../../calls/client.js";
import type { Watch } from "../../calls/watch.js";
import { utf8 } from "../../base/encoding.js";
import { clientError } from "../../base/errors.js";
import type { Record as StoredRecord } from "../../generated/kvorumpb/v1/command.js";
import {
  type Position,
  parseId,
  positionOf,
  type State,
  type Stored,
  type StreamKeys,
  stateOf,
} from "./keys.js";

type Found = [record: Stored, number: number];

/** Where a reader continues. `follow` moves it. */
export type Cursor = {
  /** The ID that the program has given. */
  after?: string | null;
  /** The position of the last record. It replaces `after`. */
  position?: Position;
  fromEnd?: boolean;
  mustExist?: boolean;
  /** Whether the reader has found no entry, so that the next one must have the number 1. */
  wasEmpty?: boolean;
};

/** Returns the state, the status and their revision. A stream without a state counts as open. */
export async function readState(kv: Kvorum, keys: StreamKeys) {
  const range = { start: keys.owner, end: Buffer.concat([keys.state, Buffer.of(0)]) };
  const { records, revision } = await kv.list({ range });
  const state = records.find(({ key }) => key.equals(keys.state));
  const status = state ? stateOf(state).status : "open";
  const hasFailed = status === "writing" && !records.some(({ key }) => key.equals(keys.owner));
  return { state, status: hasFailed ? ("failed" as const) : status, revision };
}

/**
 * Yields undefined when the cursor is fixed, and then the records after it. It always ends with an
 * error. After COMPACTED or an outage, a further call continues at the cursor.
 */
export async function* follow(
  client: Kvorum,
  keys: StreamKeys,
  cursor: Cursor,
  signal: AbortSignal,
): AsyncGenerator<Found | undefined, never> {
  const kv = client.within({ signal });
  const { state, status, revision } = await lookUp(kv, keys, cursor);
  yield;
  if (state) yield* stored(kv, keys, state, cursor, revision, status === "failed");
  let last = status;
  if (status === "open" || status === "writing") {
    const prefix = `${keys.prefix}`;
    const watch = client.watch<Buffer>({ prefix, since: revision, type: "bytes", signal });
    last = yield* watched(watch, keys, cursor, status);
  }
  if (last === "ended") throw clientError("STREAM_ENDED", `${keys.shown} has no further entry`);
  throw keys.failed();
}

async function lookUp(kv: Kvorum, keys: StreamKeys, cursor: Cursor) {
  if (cursor.after && !(cursor.position ??= parseId(cursor.after)))
    throw keys.gap("has no entry with this ID");
  const found = await readState(kv, keys);
  if (!found.state && cursor.mustExist) throw keys.notFound();
  if (!found.state && cursor.position)
    throw keys.gap("has expired or was deleted, so it cannot continue after an ID");
  const { first, last } = found.state ? stateOf(found.state) : { first: 1, last: 0 };
  if (!cursor.position && cursor.wasEmpty && first > 1)
    throw keys.gap("has lost its first entries, because of maxLength");
  if (!cursor.position && cursor.fromEnd && first <= last) {
    const { record } = await kv.read({ key: keys.entry(last), revision: found.revision });
    if (!record) throw found.status === "failed" ? keys.failed() : keys.lost(last);
    cursor.position = positionOf(record, last);
  }
  cursor.fromEnd = false;
  cursor.wasEmpty ||= first > last;
  return found;
}

/** Yields the new records, and returns how the writer has ended. */
async function* watched(
  watch: Watch<Buffer>,
  keys: StreamKeys,
  cursor: Cursor,
  status: State["status"],
): AsyncGenerator<Found, "ended" | "failed"> {
  for await (const { changes } of watch.revisions()) {
    const gone = changes.filter(({ value }) => !value).map(({ key }) => utf8(key));
    const hasLostOwner = status === "writing" && gone.some((key) => key.equals(keys.owner));
    for (const { key: name, value, revision } of changes) {
      const key = utf8(name);
      if (!value || key.equals(keys.owner)) continue;
      if (key.equals(keys.state)) status = stateOf({ key, value, revision }).status;
      else {
        const record = { key, value, revision, updateTimeMs: watch.logTimeMs };
        cursor.position = positionOf(record, keys.numberOf(key));
        yield [record, cursor.position.number];
      }
    }
    if (status === "ended") return status;
    if (hasLostOwner) break;
    if (cursor.mustExist && gone.some((key) => key.equals(keys.state))) {
      if (status === "open") throw keys.notFound();
      break;
    }
  }
  return "failed";
}

/** The list has the bounds of the state. Otherwise it would pass all trimmed entries on the node. */
export async function newest(kv: Kvorum, keys: StreamKeys, count: number) {
  const { record, revision } = await kv.read({ key: keys.state });
  const { first, last } = record ? stateOf(record) : { first: 1, last: 0 };
  const start = Math.max(first, last - count + 1);
  if (start > last) return [];
  const range = { start: keys.entry(start), end: keys.entry(last + 1) };
  const { records } = await kv.listWhole({ range, revision, pageSize: count });
  return Array.from({ length: last - start + 1 }, (_, i): Found => {
    if (records[i]?.key.equals(keys.entry(start + i))) return [records[i], start + i];
    throw keys.lost(start + i);
  });
}

/** The record at the position proves that the ID is of this stream. */
async function* stored(
  kv: Kvorum,
  keys: StreamKeys,
  state: StoredRecord,
  cursor: Cursor,
  revision: bigint,
  hasFailed: boolean,
): AsyncGenerator<Found, void> {
  const [{ first, last }, after] = [stateOf(state), cursor.position];
  // The next writer deletes the entries of a long failed stream in several steps.
  const lost = (number: number) => (hasFailed ? keys.failed() : keys.lost(number));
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
      if (keys.numberOf(record.key) !== expected) throw lost(expected);
      if (expected !== after?.number) {
        cursor.position = positionOf(record, expected);
        yield [record, expected];
      } else if (record.revision !== after.revision || record.updateTimeMs !== after.timeMs)
        throw foreign();
      expected++;
    }
    pageToken = page.nextPageToken;
    if (!pageToken && expected <= last) throw lost(expected);
  }
}
