// `kv.atomic()`: checks and writes for one commit.
import {
  boolean,
  type CallOptions,
  defined,
  type OptionsOf,
  options,
  revisionOf,
} from "../base/arguments.js";
import { Change } from "./change.js";
import { serializable, toJson, utf8 } from "../base/encoding.js";

const CONDITION = options({
  exists: defined(boolean),
  /** The revision with which the key was last written. An absent key has 0n. */
  revision: defined(revisionOf),
  /**
   * The stored bytes are exactly the JSON of this value. Other languages can spell a value
   * differently, such as 10.0. After a read, check the revision of `kv.getEntry` instead.
   */
  value: defined(toJson),
});

/** Its calls can be chained. It can write each key once. */
export class Atomic extends Change {
  /** Commits only if the condition holds. All checks see the state before the first write. */
  check(key: string, condition: OptionsOf<typeof CONDITION>): this {
    const { exists, revision, value } = CONDITION(condition);
    if ([exists, revision, value].filter((one) => one !== undefined).length !== 1) {
      throw new TypeError("a check takes exactly one of exists, revision and value");
    }
    const check = {
      key: utf8(key),
      exists,
      revision: revision === undefined ? undefined : revisionOf(revision),
      value: value === undefined ? undefined : toJson(value),
    };
    return this.include(this.kv, { checks: [check] });
  }

  /** Throws a KvorumError with the reason CONFLICT if a check does not hold. */
  async commit(options?: CallOptions): Promise<{ revision: bigint }> {
    const kv = this.kv.within(options);
    this.checkOpen();
    this.isOpen = false;
    const result = await this.send(kv);
    if (!result.succeeded) throw this.conflict(result);
    return serializable({ revision: result.revision });
  }

  protected mayReplace(): boolean {
    return false;
  }
}
