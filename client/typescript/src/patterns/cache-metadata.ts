// The metadata of a cache entry. docs/patterns/protocol.md explains its fields.
import { fromJson, toJson } from "../encoding.js";
import type { Generation } from "./cache-inputs.js";

type Tags = Record<string, number>;

export type Metadata = {
  v?: number;
  tags?: Tags | null;
  caches?: Record<string, Tags>;
  at?: number | null;
  stale?: boolean;
  notes?: number;
};

/** An entry of an earlier format lacks inherited tags, so it never replaces a computation. */
export const FORMAT = 2;
/** With this tag, an entry is a miss for readers of earlier formats. */
export const FENCE = "kvorum-format";
const FENCE_GENERATION = -1;
export const MAX_METADATA_BYTES = 4096;

export const decodeMetadata = (data: Buffer) => (data.length ? fromJson<Metadata>(data) : {});

/** Returns the tags of an entry of this cache, with their captured generations. */
export function capturedTags(cache: string, { tags, caches }: Metadata) {
  const captured: { cache: string; tag: string; generation: number }[] = [];
  for (const [name, all] of [[cache, tags ?? {}] as const, ...Object.entries(caches ?? {})]) {
    for (const [tag, generation] of Object.entries(all)) {
      if (generation !== FENCE_GENERATION) captured.push({ cache: name, tag, generation });
    }
  }
  return captured;
}

/** The own tags were read at `readMs`. An inherited tag can be newer. The result may be too large. */
export function encodeMetadata(cache: string, generations: Generation[], readMs: number) {
  const tagsOf = (name: string): Tags =>
    Object.fromEntries(
      generations.filter((one) => one.cache === name).map((one) => [one.tag, Number(one.revision)]),
    );
  const others = [...new Set(generations.map((one) => one.cache))].filter((name) => name !== cache);
  const fields: Metadata = { v: FORMAT, tags: tagsOf(cache) };
  if (others.length) {
    fields.caches = Object.fromEntries(others.map((name) => [name, tagsOf(name)]));
    fields.tags![FENCE] = FENCE_GENERATION;
  }
  const at = generations.reduce((latest, one) => Math.max(latest, one.writtenMs), readMs);
  const complete = toJson({ ...fields, at });
  const metadata = complete.length <= MAX_METADATA_BYTES ? complete : toJson(fields);
  return { metadata, isFenced: others.length > 0 };
}
