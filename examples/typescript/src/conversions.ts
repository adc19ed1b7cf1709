// The conversions that the package exports. Its own calls have already checked their arguments.
import * as encoding from "./encoding.js";
import type { KeyRange } from "./generated/kvorumpb/v1/command.js";
import { checkArguments } from "./signatures.js";

/** Returns the bytes of a key or of a text value. */
export function utf8(text: string): Buffer {
  checkArguments("utf8", arguments);
  return encoding.utf8(text);
}

/** Returns the bytes that `put` stores for a value. */
export function toJson(value: unknown): Buffer {
  checkArguments("toJson", arguments);
  return encoding.toJson(value);
}

/** Returns the value that `get` returns for these bytes. */
export function fromJson<T>(data: Buffer): T {
  checkArguments("fromJson", arguments);
  return encoding.fromJson(Buffer.from(data.buffer, data.byteOffset, data.byteLength));
}

/** Returns the range of the keys that begin with the prefix. */
export function prefixRange(prefix: string): KeyRange {
  checkArguments("prefixRange", arguments);
  return encoding.prefixRange(prefix);
}
