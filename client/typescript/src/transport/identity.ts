// Makes sure that a client uses only one cluster. An address can later belong to another one, such
// as after the loss of all volumes, and the client would find none of its data there.
import type { Leadership } from "../generated/kvorumpb/v1/kv.js";

/** A cluster that was restored from the cluster `ID` has the ID `ID.SUFFIX`. */
const originOf = (id: string) => id.split(".")[0];

export class Identity {
  private id = "";
  private directories: Record<string, number> = {};

  get isKnown(): boolean {
    return this.id !== "";
  }

  /** Only an address that the program has given can show which cluster it means. */
  accepts(
    { clusterId, directories }: Pick<Leadership, "clusterId" | "directories">,
    isGiven: boolean,
  ): boolean {
    const isSame = clusterId === this.id;
    const isRestored = clusterId.includes(".") && originOf(clusterId) === originOf(this.id);
    if (!isSame && !(isGiven && (isRestored || !this.isKnown))) return false;
    // Clusters with the same members have the same ID, but not the same data directories.
    const known = isSame ? this.directories : {};
    const names = Object.keys(directories).filter((name) => name in known);
    if (names.length && names.every((name) => known[name] !== directories[name])) return false;
    if (isGiven) [this.id, this.directories] = [clusterId, { ...known, ...directories }];
    return true;
  }
}
