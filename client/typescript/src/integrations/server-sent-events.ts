// Sends a stream to a browser as server-sent events. docs/reference/patterns/stream.md lists the
// events, which are the same as in Python.
import type { ServerResponse } from "node:http";
import { pipeline } from "node:stream/promises";
import type { UnderlyingSource } from "node:stream/web";
import { boolean, CALL, type OptionsOf, options, positive, wrongType } from "../base/arguments.js";
import { toJson } from "../base/encoding.js";
import { hasReason, type KvorumError } from "../base/errors.js";
import { following } from "../base/signals.js";
import { sleep } from "../base/timers.js";
import type { StreamEntry } from "../patterns/stream/entries.js";
import type { Stream } from "../patterns/stream/stream.js";

const OPTIONS = options({
  /** Sends the event `expired` if the stream does not exist, instead of waiting. */
  mustExist: boolean,
  /** Sends a comment after this time without an event. The default is 10 seconds. */
  heartbeatMs: positive,
  /** Ends the response, so that the server can stop. The browser then reconnects. */
  signal: CALL.fields.signal,
});
type Options = OptionsOf<typeof OPTIONS>;

const HEADERS = {
  "Content-Type": "text/event-stream",
  "Cache-Control": "no-cache, no-transform", // Otherwise compression collects the events.
  "X-Accel-Buffering": "no", // The same for nginx.
  "Content-Encoding": "identity", // The same for compression that ignores `no-transform`.
};

const HEARTBEAT = ":\n\n";
const RESET = "event: reset\nid:\ndata: null\n\n";
const FIRST_PAUSE_MS = 250;

const named = (name: string) => `event: ${name}\ndata: null\n\n`;

export type EventResponse = Response & {
  /** Sends the events with Express or `node:http`. Returns when the response has ended. */
  sendTo(response: ServerResponse): Promise<void>;
};

/**
 * Returns a response that sends the entries of a stream as JSON. `lastEventId` is the header
 * Last-Event-ID of the request. Check first that the user may read the stream.
 */
export function serverSentEvents(
  stream: Stream<any>,
  lastEventId: string | null | undefined,
  given?: Options,
): EventResponse {
  if (typeof stream?.info !== "function") throw wrongType("a Stream", stream);
  if (typeof (lastEventId ?? "") !== "string") throw wrongType("the text of a header", lastEventId);
  const left = new AbortController();
  const events = untilStopped(stream, lastEventId, OPTIONS(given), left.signal);
  const leave = () => {
    left.abort();
    void events.return();
  };
  const source: UnderlyingSource<Uint8Array> = {
    async pull(controller) {
      const { value } = await events.next();
      if (left.signal.aborted) return;
      if (value) controller.enqueue(Buffer.from(value));
      else controller.close();
    },
    cancel: leave,
  };
  // Without a queue, nothing is read for a response that nobody sends, as after a request HEAD.
  const body = new ReadableStream(source, { highWaterMark: 0 });
  const sendTo = async (response: ServerResponse) => {
    if (response.destroyed) return; // The browser has left while the route checked its user.
    response.once("close", leave).writeHead(200, HEADERS);
    if (response.req.method === "HEAD") return void response.end();
    await pipeline(events, response).catch((error) => {
      if (error.code !== "ERR_STREAM_PREMATURE_CLOSE") throw error;
    });
  };
  return Object.assign(new Response(body, { headers: HEADERS }), { sendTo });
}

/** If this ends without `end` or `expired`, the browser reconnects after a few seconds. */
async function* untilStopped(
  stream: Stream,
  after: string | null | undefined,
  given: Options,
  left: AbortSignal,
): AsyncGenerator<string, void> {
  const stop = following(left, given.signal);
  try {
    yield* attempts(stream, after, { ...given, signal: stop.signal });
  } catch (error) {
    if (hasReason(error, "STREAM_ENDED")) yield named("end");
    else if (hasReason(error, "STREAM_NOT_FOUND")) yield named("expired");
    else if (stop.signal.aborted || hasReason(error, "CLOSED")) return;
    else if (!(error as KvorumError).isOutage) throw error;
    else process.emitWarning(`a response with server-sent events has ended early: ${error}`);
  } finally {
    stop.abort();
  }
}

/** Yields the events of the stream, and after a failure those of its next writer. */
async function* attempts(
  stream: Stream,
  lastEventId: string | null | undefined,
  { mustExist, heartbeatMs = 10_000, signal }: Options,
): AsyncGenerator<string, void> {
  for (let after = lastEventId; ; after = undefined) {
    yield after ? HEARTBEAT : RESET; // Servers send the headers with the first chunk.
    const reader = stream.read({ after, mustExist, signal });
    try {
      for (;;) {
        const entry = await reader.receive({ timeoutMs: heartbeatMs });
        yield entry ? eventOf(entry) : HEARTBEAT;
      }
    } catch (error) {
      if (hasReason(error, "STREAM_FAILED")) {
        yield named("failed");
        let pauseMs = FIRST_PAUSE_MS;
        for (; (await stream.info({ signal }))?.status === "failed"; pauseMs *= 2) {
          await sleep(Math.min(pauseMs, heartbeatMs), undefined, { signal });
          yield HEARTBEAT;
        }
      } else if (!hasReason(error, "STREAM_GAP")) throw error;
      // The stream may have lost an entry, so do not read it again at once.
      else if (!after) return yield RESET;
    } finally {
      reader.close();
    }
  }
}

function eventOf(entry: StreamEntry<unknown>): string {
  let value: unknown;
  try {
    value = entry.value;
  } catch (error) {
    process.emitWarning(`a browser gets the event "unreadable": ${error}`);
    return `event: unreadable\nid: ${entry.id}\ndata: null\n\n`;
  }
  if (value instanceof Uint8Array) throw new TypeError("an event cannot contain bytes: use JSON");
  return `id: ${entry.id}\ndata: ${toJson(value)}\n\n`; // JSON has no line breaks.
}
