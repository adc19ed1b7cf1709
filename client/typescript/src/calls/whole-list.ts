// Reads lists, which can need several messages.
//
// A list has `limit` records, or all that exist, or it throws. After a message has ended, it continues
// at the same revision. Partitions have no common revision, so there it continues with the newest data.
import { isDeepStrictEqual } from "node:util";
import { MAX_PAGE_RECORDS } from "../base/encoding.js";
import { hasReason } from "../base/errors.js";
import type { DeepPartial, Record as StoredRecord } from "../generated/kvorumpb/v1/command.js";
import type { ListRequest, ListResponse } from "../generated/kvorumpb/v1/kv.js";

const MAX_LIST_MIB = 256;
/** About the memory of an entry without its key and its value. */
const ENTRY_BYTES = 500;

export type Request = DeepPartial<ListRequest>;
type Read = (request: Request) => Promise<ListResponse>;
type Times = Pick<ListResponse, "logTimeMs" | "nowMs">;

/** Decides by one time which records have expired. A read at a revision also returns those. */
export class Instant {
  /** The revision of the reads was the newest one up to this time. Expiry is decided by it. */
  private confirmedMs: number;
  /** `confirmedMs` must not pass the first read, or the expiry of a record that was shown. */
  private latestMs: number;

  constructor(first: Times) {
    this.confirmedMs = Number(first.logTimeMs);
    this.latestMs = Math.max(Number(first.nowMs), this.confirmedMs);
  }

  confirm({ logTimeMs }: Times): void {
    this.confirmedMs = Math.max(this.confirmedMs, Math.min(Number(logTimeMs), this.latestMs));
  }

  shows({ expireTimeMs }: StoredRecord): boolean {
    if (expireTimeMs <= this.confirmedMs) return !expireTimeMs;
    if (expireTimeMs <= this.latestMs) this.latestMs = Number(expireTimeMs) - 1;
    return true;
  }
}

/** `pageSize` is the limit, and can be Infinity. `rest` is asked for a `Read` after the first message. */
export async function readList(request: Request, read: Read, rest: () => Read) {
  const limit = request.pageSize!;
  const first = { ...request, pageSize: Math.min(limit, MAX_PAGE_RECORDS) };
  let found = await read(first);
  while (found.nextPageToken && found.records.length < limit) {
    if (await continueList((read = rest()), request, found)) break;
    found = await read(first);
  }
  return found;
}

/** Adds the rest of a list to its first response. Returns false if it has to begin again. */
async function continueList(read: Read, first: Request, found: ListResponse): Promise<boolean> {
  const request = { ...first, count: false };
  if (first.revision || first.snapshot || found.revision < 0) return fill(read, request, found);
  const index = first.index && { ...first.index, companionKey: undefined };
  const instant = new Instant(found);
  for (const record of found.records) instant.shows(record);
  try {
    const same = { ...request, index, revision: found.revision };
    return await fill(read, same, found, instant);
  } catch (error) {
    if (hasReason(error, "COMPACTED")) return false;
    throw error;
  }
}

/**
 * Follows the cursor of `found`, and adds records until it has `pageSize` of them, or all. Returns false
 * if the companion has changed, which only a list over several partitions can see.
 */
export async function fill(read: Read, request: Request, found: ListResponse, instant?: Instant) {
  const limit = request.pageSize!;
  for (let bytes = 0; found.nextPageToken && found.records.length < limit;) {
    const pageSize = Math.min(limit - found.records.length, MAX_PAGE_RECORDS);
    const part = await read({ ...request, pageSize, pageToken: found.nextPageToken });
    if (part.companion && !isDeepStrictEqual(part.companion, found.companion)) return false;
    bytes = (bytes || sizeOf(found)) + sizeOf(part);
    if (bytes > MAX_LIST_MIB * 2 ** 20) {
      throw new RangeError(
        `the list needs more than ${MAX_LIST_MIB} MiB of memory after ${found.records.length} ` +
          "entries: use scan, or pass a smaller limit and the cursor of each page",
      );
    }
    instant?.confirm(part);
    for (const [position, record] of part.records.entries()) {
      if (instant && !instant.shows(record)) continue;
      found.records.push(record);
      if (part.indexValues.length) found.indexValues.push(part.indexValues[position]);
    }
    found.nextPageToken = part.nextPageToken;
  }
  return true;
}

function sizeOf({ records }: ListResponse): number {
  let bytes = 0;
  for (const { key, value, metadata, indexEntries } of records) {
    bytes += ENTRY_BYTES + key.length + value.length + metadata.length;
    for (const entry of indexEntries) bytes += entry.index.length + entry.value.length;
  }
  return bytes;
}
