// The tags of the cache entries that a computation uses. Its own entry inherits them.
import { AsyncLocalStorage } from "node:async_hooks";

/** A tag of any cache, with the state of its record. An absent record has the revision 0n. */
export type Generation = { cache: string; tag: string; revision: bigint; writtenMs: number };

const current = new AsyncLocalStorage<Inputs>();

export class Inputs {
  /** The generations, by the keys of their records. */
  readonly tags = new Map<string, Generation>();
  /** The clients whose stores have these records. */
  readonly clients = new Set<object>();
  /** Whether a tag was invalidated between two uses. */
  isOutdated = false;
  private hasEnded = false;

  /** Returns the inputs of the computation that runs the caller. */
  static around(): Inputs | undefined {
    const inputs = current.getStore();
    return inputs?.hasEnded ? undefined : inputs;
  }

  add(client: object, tags: Iterable<[string, Generation]>): void {
    for (const [key, generation] of tags) {
      this.isOutdated ||= (this.tags.get(key) ?? generation).revision !== generation.revision;
      this.tags.set(key, generation);
      this.clients.add(client);
    }
  }

  inherit(inner: Inputs): void {
    this.isOutdated ||= inner.isOutdated;
    for (const client of inner.clients) this.add(client, inner.tags);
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
