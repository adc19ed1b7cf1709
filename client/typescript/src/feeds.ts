// Carries the watches of a client. Each one has its own stream, and moves between the nodes.
//
//   choose a node --> begin after the last complete revision --> pass on its changes
//        ^                                                            |
//        +-- the stream breaks, or the node stops, lags or is silent -+
//
// The streams share connections, but not those of the calls, which large changes would delay.
// A stream is read only when its caller asks for more, so flow control bounds the memory.
import { randomInt } from "node:crypto";
import { type Client, connectivityState, type ServiceError, status } from "@grpc/grpc-js";
import { markAsBackground } from "./background.js";
import { metadataOf } from "./dialer.js";
import { clientError, errorOfReply, KvorumError, serviceError } from "./errors.js";
import { type BeginWatch, type Changes, WatchService } from "./generated/kvorumpb/v1/watch.js";
import type { WatchResponse, WatchUpdate } from "./generated/kvorumpb/v1/watch.js";
import type { Nodes } from "./nodes.js";
import { clearTimeout, performance, setTimeout, sleep } from "./timers.js";
import { untraced } from "./tracing.js";

/** A node has this time to begin a watch. It doubles if all nodes need longer. */
const BEGIN_MS = 3_000;
/** A healthy node sends a message in each interval, so a watch leaves it after three silent ones. */
const SILENT_INTERVALS = 3;
const MIN_PAUSE_MS = 20;
const MAX_PAUSE_MS = 1_000;
/** Without this age, each of many failing watches would open a new connection. */
const MIN_CONNECTION_AGE_MS = 1_000;
/** Another node, or a later attempt, can continue a watch that has ended for these reasons. */
const PASSING = ["NOT_LEADER", "NO_LEADER", "FUTURE_REVISION"];

/** `group` is the namespace or the partition, in the form of the field `namespace`. */
export type Request = { begin: BeginWatch & { afterRevision: bigint }; group: string };
type Link = { client: Client; streams: number; openedAt: number };
/** With a `member`, the node at the address relays the stream to it. */
type Route = { address: string; member?: string };

export class Feeds {
  private readonly links = new Map<string, Link>();
  /** Selects the address for new watches. It is random, so that clients spread over the nodes. */
  private turn = randomInt(1 << 16);

  /** With `isBackground`, neither the streams nor their timers keep the program running. */
  constructor(
    private readonly nodes: Nodes,
    private readonly options = { isBackground: false },
  ) {}

  /**
   * Yields each revision whole and once. One without changes reports the beginning, or progress.
   * `newest` asks the leader for its revision. The `deadline` is for the beginning. After
   * `signal`, this throws its reason.
   */
  async *follow(
    request: Request,
    newest: () => Promise<bigint>,
    deadline: number,
    signal: AbortSignal,
  ) {
    const [{ begin }, cluster] = [request, { id: "" }];
    let [turn, attempts, isReached] = [this.turn, 0, false];
    for (let redirect: Route | undefined; ;) {
      const addresses = this.nodes.entrances;
      const route = redirect ?? { address: addresses[turn % addresses.length] };
      const rounds = Math.min(Math.floor(attempts++ / addresses.length), 3);
      const beginMs = Math.min(BEGIN_MS << rounds, deadline - performance.now());
      try {
        for await (const changes of this.read(route, request, cluster, beginMs, signal)) {
          if (attempts && !redirect) this.turn = turn;
          if (changes.revision > begin.afterRevision) begin.afterRevision = changes.revision;
          [deadline, attempts, isReached] = [Infinity, 0, true];
          yield { ...changes, revision: begin.afterRevision };
        }
      } catch (error) {
        signal.throwIfAborted();
        if (!(error instanceof KvorumError)) throw error;
        const { reason, retryMs, metadata } = error;
        const mayHaveNewToken = reason === "UNAUTHENTICATED" && !attempts;
        if (retryMs === undefined && !PASSING.includes(reason) && !mayHaveNewToken) throw error;
        if (reason === "FUTURE_REVISION" && !isReached) {
          isReached = begin.afterRevision <= (await newest()); // If so, the node only lags.
          if (!isReached) throw error;
        }
        const isRedirected = reason === "NOT_LEADER" && metadata.leader && !redirect;
        const isDirect = addresses.includes(metadata.address);
        const leader = isDirect
          ? { address: metadata.address }
          : { ...route, member: metadata.leader };
        redirect = isRedirected ? leader : undefined;
        if (redirect) continue;
        turn += 1;
        const ms = Math.min(MIN_PAUSE_MS * 2 ** attempts, MAX_PAUSE_MS) * (0.5 + Math.random() / 2);
        const pauseMs = Math.max(ms, reason === "OVERLOADED" ? retryMs! : 0);
        if (performance.now() + pauseMs >= deadline) {
          const message = `no node has begun the watch in time: ${error.message}`;
          throw clientError(reason, message, { isOutage: true, metadata });
        }
        const ref = !this.options.isBackground;
        await sleep(pauseMs, undefined, { signal, ref }).catch(() => signal.throwIfAborted());
      }
    }
  }

  /** Passes on the revisions of one stream, and throws why it has ended. */
  private async *read(
    { address, member }: Route,
    { begin, group }: Request,
    cluster: { id: string },
    beginMs: number,
    signal: AbortSignal,
  ): AsyncGenerator<Changes> {
    signal.throwIfAborted();
    const metadata = metadataOf(this.nodes.dialer.readToken());
    metadata.set("kvorum-redirect", "true");
    metadata.set("kvorum-namespace", group);
    if (member) metadata.set("kvorum-member", member);
    if (this.options.isBackground) markAsBackground(metadata);
    const link = this.link(address);
    const { path, requestSerialize, responseDeserialize } = WatchService.watch;
    const stream = untraced(() =>
      link.client.makeBidiStreamRequest(path, requestSerialize, responseDeserialize, metadata),
    );
    const failure = (problem: string) =>
      serviceError(status.UNAVAILABLE, `the node at ${address} ${problem}`);
    let [isOpen, isFaulty] = [true, false];
    // An abort also ends a watch that nobody reads, whose generator is suspended.
    const end = () => {
      if (!isOpen) return;
      isOpen = false;
      stream.cancel();
      this.release(address, link, isFaulty);
    };
    signal.addEventListener("abort", end);
    stream.on("error", () => {}); // The loop gets the errors that matter.
    const leave = () => stream.destroy(failure("is silent"));
    // The stream keeps the program running, so the timers need not.
    let timer = setTimeout(leave, Math.max(beginMs, 1)).unref();
    try {
      stream.write({ begin });
      const parts: Changes[] = [];
      for await (const response of stream as AsyncIterable<WatchResponse>) {
        clearTimeout(timer); // The time of the caller does not count.
        if (response.clusterId) {
          if (!this.nodes.identity.accepts(response, true))
            throw failure("belongs to another cluster");
          if ((cluster.id ||= response.clusterId) !== response.clusterId) throw restored();
        }
        for (const update of response.updates) {
          const changes = assemble(update, parts);
          if (changes) yield changes;
          signal.throwIfAborted();
        }
        timer = setTimeout(leave, SILENT_INTERVALS * begin.progressIntervalMs).unref();
      }
      throw failure("has ended the stream");
    } catch (thrown) {
      if (signal.aborted || thrown instanceof KvorumError) throw thrown;
      const error = new KvorumError(thrown as ServiceError);
      isFaulty = error.retryMs !== undefined && error.reason !== "NOT_LEADER";
      throw error;
    } finally {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      end();
    }
  }

  private link(address: string): Link {
    const dial = () => this.nodes.dialer.dial(address);
    const link = this.links.get(address) ?? {
      client: dial(),
      streams: 0,
      openedAt: performance.now(),
    };
    this.links.set(address, link);
    link.streams += 1;
    return link;
  }

  /** After a fault, the next stream connects again, because a Service may have a better node. */
  private release(address: string, link: Link, isFaulty: boolean): void {
    link.streams -= 1;
    const forget = () => this.links.get(address) === link && this.links.delete(address);
    if (isFaulty && performance.now() - link.openedAt >= MIN_CONNECTION_AGE_MS) forget();
    if (link.streams) return;
    // An unused connection may stay, but one that is still connecting keeps the program running.
    // In the background, the next attempt must not begin before this one has let the program go.
    const delayMs = this.options.isBackground ? 0 : MIN_CONNECTION_AGE_MS;
    setTimeout(() => {
      const state = link.client.getChannel().getConnectivityState(false);
      const isUseful = state === connectivityState.READY && this.links.get(address) === link;
      if (link.streams || isUseful) return;
      forget();
      this.nodes.dialer.hangUp(link.client);
    }, delayMs).unref();
  }
}

/** Returns the revision that is complete with this update. `parts` keeps an incomplete one. */
function assemble(update: WatchUpdate, parts: Changes[]): Changes | undefined {
  if (update.ended) throw errorOfReply(update.ended);
  const mark = update.begun ?? update.progress;
  if (mark) return { revision: mark.revision, logTimeMs: 0n, changes: [], partial: false };
  if (!update.changes) return undefined;
  parts.push(update.changes);
  if (update.changes.partial) return undefined;
  const changes: Changes["changes"] = [];
  for (const change of parts.splice(0).flatMap((part) => part.changes)) {
    const record = changes.at(-1)?.record;
    if (change.continued) record!.value = Buffer.concat([record!.value, change.record!.value]);
    else changes.push(change);
  }
  return { ...update.changes, changes };
}

function restored(): KvorumError {
  const advice = "read the current data, and start a new watch";
  return clientError("COMPACTED", `the cluster was restored without the history: ${advice}`);
}
