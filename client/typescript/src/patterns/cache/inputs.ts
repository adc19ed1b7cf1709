// The tags of the cache entries that a computation uses. Its own entry inherits them.
import { AsyncLocalStorage } from "node:async_hooks";
import type { Kvorum } from "../../calls/client.js";
import { TAGGED } from "../../base/partitions.js";
import { type Generation, nameOf } from "./metadata.js";

const current = new AsyncLocalStorage<Inputs>();

export class Inputs {
  /** The generations, by the names of their records. Each of them has a place. */
  private readonly tags = new Map<string, Generation>();
  /** The clusters that have these records. */
  private readonly clusters = new Set<string>();
  /** Whether a tag was invalidated between two uses. */
  isOutdated = false;
  private hasEnded = false;

  /** Returns the inputs of the computation that runs the caller. */
  static around(): Inputs | undefined {
    const inputs = current.getStore();
    return inputs?.hasEnded ? undefined : inputs;
  }

  /** A tag without a place is in the namespace of the client. */
  add(kv: Kvorum, generations: Generation[]): void {
    for (const one of generations) this.note({ ...one, place: one.place ?? [kv.namespace, ""] });
    if (generations.length) this.clusters.add(kv.space.connection.cluster);
  }

  inherit(inner: Inputs): void {
    this.isOutdated ||= inner.isOutdated;
    for (const generation of inner.tags.values()) this.note(generation);
    for (const cluster of inner.clusters) this.clusters.add(cluster);
  }

  /** Returns the tags for an entry of this cache, or undefined if one is in another cluster. */
  tagsFor(kv: Kvorum, cache: string): Generation[] | undefined {
    if ([...this.clusters].some((one) => one !== kv.space.connection.cluster)) return undefined;
    const isHere = ({ place, cache: name }: Generation) =>
      place![0] === kv.namespace &&
      !place![1] &&
      (!kv.isPartitioned || TAGGED.exec(name)?.[1] === TAGGED.exec(cache)?.[1]);
    return [...this.tags.values()].map((one) => (isHere(one) ? { ...one, place: undefined } : one));
  }

  private note(generation: Generation): void {
    const name = nameOf(generation);
    this.isOutdated ||= (this.tags.get(name) ?? generation).revision !== generation.revision;
    this.tags.set(name, generation);
  }

  /** Runs a computation, whose calls of caches add their tags to these inputs. */
  async collect<T>(compute: () => T | Promise<T>): Promise<T> {
    try {
      return await current.run(this, compute);
    } finally {
      this.hasEnded = true;
    }
  }
}
