// The keys of a stream, and the IDs of its entries.
import { entryOf, escapePart, sha256, utf8 } from "../../base/encoding.js";
import { clientError } from "../../base/errors.js";

const DIGITS = 19;

export type Stored = { key: Buffer; value: Buffer; revision: bigint; updateTimeMs: bigint };
/** `last` is one less than `first` if the stream has no entries. */
export type State = { first: number; last: number; status: "open" | "writing" | "ended" };
/**
 * The parts of an ID. The commit tells apart the entries of streams with the same name. A store that
 * returns to snapshots of its volumes uses revisions again, but at later times.
 */
export type Position = { revision: bigint; timeMs: bigint; number: number };

export const stateOf = (record: Omit<Stored, "updateTimeMs">) => entryOf<State>(record).value;

export const idOf = ({ revision, timeMs, number }: Position) => `${revision}-${timeMs}-${number}`;

export const positionOf = ({ revision, updateTimeMs }: Stored, number: number): Position => ({
  revision,
  timeMs: updateTimeMs,
  number,
});

export function parseId(id: string): Position | undefined {
  const found = /^([1-9]\d{0,18})-(\d{1,19})-([1-9]\d{0,17})$/.exec(id);
  if (!found) return undefined;
  return { revision: BigInt(found[1]), timeMs: BigInt(found[2]), number: Number(found[3]) };
}

export class StreamKeys {
  readonly prefix: Buffer;
  readonly owner: Buffer;
  readonly state: Buffer;
  /** For messages. */
  readonly shown: string;

  constructor(name: string) {
    // An empty hash tag in the name would disable the one that follows.
    const part = escapePart(name).replaceAll("{}", "%7B}");
    const prefix = `stream:${part}:{${sha256(part).toString("hex", 0, 4)}}:`;
    this.prefix = utf8(prefix);
    this.owner = utf8(`${prefix}owner`);
    this.state = utf8(`${prefix}state`);
    this.shown = `the stream ${JSON.stringify(name.slice(0, 80))}`;
  }

  entry(number: number): Buffer {
    return Buffer.concat([this.prefix, utf8(`${number}`.padStart(DIGITS, "0"))]);
  }

  /** Returns NaN for the other keys of the stream. */
  numberOf(key: Buffer): number {
    return Number(key.toString("latin1", this.prefix.length));
  }

  failed() {
    return clientError("STREAM_FAILED", `the writer of ${this.shown} has failed before its end`);
  }

  notFound() {
    return clientError("STREAM_NOT_FOUND", `${this.shown} does not exist, or has expired`);
  }

  lost(number: number) {
    return this.gap(`has lost its entry ${number}`);
  }

  gap(what: string) {
    return clientError("STREAM_GAP", `${this.shown} ${what}`);
  }
}
