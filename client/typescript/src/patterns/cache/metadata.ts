// The metadata of a cache entry, and the tags in it. proto/patterns.md explains its fields.
import { below, fromJson, toJson } from "../../base/encoding.js";
import type { Record as StoredRecord } from "../../generated/kvorumpb/v1/command.js";
import type { Encoded } from "./values.js";

/** A namespace, and the key with which Python has selected one of its partitions, if any. */
export type Place = [namespace: string, partition: string];

/** A tag of any cache. It has no place if one transaction can use both the tag and the entry. */
export type Tag = { cache: string; tag: string; place?: Place };

/** A tag with the state of its record. An absent record has the revision 0n. */
export type Generation = Tag & { revision: bigint; writtenMs: number };

type Tags = Record<string, number>;

export type Metadata = {
  v?: number;
  tags?: Tags | null;
  caches?: Record<string, Tags>;
  places?: [...Place, cache: string, tags: Tags][];
  at?: number | null;
  stale?: boolean;
  notes?: number;
  appended?: number;
};

/** An entry of an earlier format lacks inherited tags, so it never replaces a computation. */
export const FORMAT = 2;
const MAX_METADATA_BYTES = 4096;

export const tagKey = ({ cache, tag }: Tag) => below(`cache:${cache}:t:`, tag);

/** Returns a text that differs for each record. Without a place, it is the key. */
export const nameOf = (tag: Tag) =>
  tag.place ? `${tag.place.join(" ")} ${tagKey(tag)}` : `${tagKey(tag)}`;

/** Divides tags into parts of at most `most`, so that one transaction can use each part. */
export function byPlace<T extends Tag>(tags: T[], most: number): T[][] {
  // In a partitioned namespace, the name of a cache selects the partition.
  const places = Map.groupBy(tags, ({ place, cache }) => place && `${place.join(" ")} ${cache}`);
  return [...places.values()].flatMap((own) =>
    Array.from({ length: Math.ceil(own.length / most) }, (_, i) =>
      own.slice(i * most, (i + 1) * most),
    ),
  );
}

export function decodeEntry({ value, metadata }: StoredRecord): [Metadata, Encoded] {
  let fields = metadata.length ? fromJson<Metadata>(metadata) : {};
  const { appended } = fields;
  if (appended) fields = { ...fromJson<Metadata>(value.subarray(-appended)), appended };
  const end = value.length - (appended ?? 0);
  const middle = end - (fields.notes ?? 0);
  return [fields, { data: value.subarray(0, middle), notes: value.subarray(middle, end) }];
}

/** Returns the tags of an entry of this cache, with their captured generations. */
export function capturedTags(cache: string, { tags, caches, places }: Metadata) {
  const captured: (Tag & { generation: number })[] = [];
  const add = (cache: string, all: Tags, place?: Place) => {
    for (const [tag, generation] of Object.entries(all)) {
      // In entries of 0.13.0, -1 marks a tag that stands for no data.
      if (generation >= 0) captured.push({ cache, tag, place, generation });
    }
  };
  add(cache, tags ?? {});
  for (const [name, all] of Object.entries(caches ?? {})) add(name, all);
  for (const [namespace, partition, name, all] of places ?? [])
    add(name, all, [namespace, partition]);
  return captured;
}

/**
 * The own tags were read at `readMs`. An inherited tag can be newer. Metadata that is too large or
 * has places is appended to the value.
 */
export function encodeEntry(
  cache: string,
  { data, notes }: Encoded,
  generations: Generation[],
  readMs: number,
) {
  const fields: Metadata = { v: FORMAT, tags: {} };
  const groups = Map.groupBy(generations, (one) => JSON.stringify([one.place, one.cache]));
  for (const group of groups.values()) {
    const [{ place, cache: name }] = group;
    const tags = Object.fromEntries(group.map((one) => [one.tag, Number(one.revision)]));
    if (place) (fields.places ??= []).push([...place, name, tags]);
    else if (name === cache) fields.tags = tags;
    else fields.caches = { ...fields.caches, [name]: tags };
  }
  fields.at = generations.reduce((latest, one) => Math.max(latest, one.writtenMs), readMs);
  fields.notes = notes.length || undefined;
  const encoded = toJson(fields);
  const isAppended = encoded.length > MAX_METADATA_BYTES || !!fields.places;
  return {
    value: Buffer.concat(isAppended ? [data, notes, encoded] : [data, notes]),
    metadata: isAppended ? toJson({ appended: encoded.length }) : encoded,
    isAppended,
  };
}
