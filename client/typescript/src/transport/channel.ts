// The connection to one address, with its attempts and its session.
//
// A unary RPC works with every node and every proxy, but costs the node several times as much as a
// call on a session. An attempt therefore uses the session if it can, and never waits for one.
import { connectivityState, status } from "@grpc/grpc-js";
import type { Client, Metadata, MethodDefinition, ServiceError } from "@grpc/grpc-js";
import { type Dialer, metadataOf } from "./dialer.js";
import { isFromNode, KvorumError, serviceError } from "../base/errors.js";
import type { Leadership, TxnRequest } from "../generated/kvorumpb/v1/kv.js";
import { anyNodeAnswers, pause, whyLeave } from "./health.js";
import type { Identity } from "./identity.js";
import { type Field, fieldOf, greetingOf, IDLE_MS, Session, type SessionOwner } from "./session.js";
import { clearTimeout, performance, setTimeout } from "../base/timers.js";

/** The pauses before the next session: after a failure, and if a node or a proxy has refused it. */
const FAILURE_PAUSE_MS = 1_000;
const REFUSAL_PAUSE_MS = 30_000;
/** The pause after a failure at the address of a member, which may never work from here. */
const UNREACHABLE_PAUSE_MS = 5_000;
/** After this time without a first message, a new connection to a Service may be luckier. */
const OPENING_MS = 3_000;
const SILENCE_TICK_MS = 100;
/** A node confirms a call when it has arrived. A health check could overtake a larger one. */
const MAX_CONFIRMED_BYTES = 64 << 10;

export interface Outcome<Out> {
  failure: ServiceError | null;
  response?: Out;
  /** "reply": a session has answered. "end": the session or the node was lost before that. */
  by?: "reply" | "end";
}

/** A serialized request, and its way to the node. */
export interface Route {
  bytes: Buffer;
  isWrite: boolean;
  /** Undefined for a unary RPC. */
  stream?: { session: Session; field: Field };
}

export interface ChannelOwner {
  readonly dialer: Dialer;
  readonly namespace: string;
  readonly identity: Identity;
  /** Whether a single address was given, behind which there may be several nodes. */
  readonly hasOneAddress: boolean;
  /** The token of the newest call. */
  readonly token: string;
  /** The silence before a health check, and the time for it. Undefined: no checks. */
  readonly patienceMs?: number;
  /** Returns a new connection to the address that would replace the channel. */
  dialNext(channel: Channel): Client;
  /** Returns false if the node belongs to another cluster. */
  accepts(channel: Channel, leadership: Leadership): boolean;
  onLeadership(): void;
  /** Is called at each tick of a silence. A blocked event loop has no ticks, unlike a clock. */
  onSilence(channel: Channel, ticks: number): void;
}

/**
 * Whether the channel has a session. Only these events change the state:
 *
 *   state      event                                        next state
 *   paused     `listen` after the pause                     streaming, or testing for a new address
 *   testing    the address accepts a connection             streaming
 *   testing    the address accepts none                     paused
 *   streaming  the session ends, or is of another cluster   paused
 *   any        `endSession`                                 paused, with a pause that is over
 *   any        `disconnect`                                 paused; a pause continues
 */
type State =
  { name: "paused"; until: number } | { name: "testing" } | { name: "streaming"; session: Session };

const pausedFor = (ms: number): State => ({ name: "paused", until: performance.now() + ms });

export class Channel implements SessionOwner {
  private state = pausedFor(0);
  /** What the node has said last on this connection, also if the session has ended since. */
  leadership?: Leadership;
  connectedAt = -Infinity;
  /** False from each new connection until its node has shown that it belongs to the cluster. */
  isIdentified = false;
  private identifying?: Promise<string | undefined>;
  private client?: Client;
  private connectingTimer?: NodeJS.Timeout;
  /** When the node has last refused a write on the session, which a follower always does. */
  private refusedAt = -Infinity;
  private usedAt = -Infinity;
  /** For each attempt in progress, the function that ends it. */
  private readonly attempts = new Set<(outcome: Outcome<never>) => void>();
  /** Since when the node owes an answer and has sent none. */
  private silentSince = 0;
  private isWatched = false;
  private isChecking = false;
  private checkedAt = -Infinity;
  private answering?: Promise<boolean>;

  /** `isGiven` is false for an address that only the nodes have named. */
  constructor(
    readonly address: string,
    readonly isGiven: boolean,
    private readonly owner: ChannelOwner,
  ) {}

  get hasSession(): boolean {
    return this.session !== undefined;
  }

  /** What the node says now about the leader. Undefined without an open session. */
  get report(): Leadership | undefined {
    return this.session?.isOpen ? this.leadership : undefined;
  }

  route<In>(method: MethodDefinition<In, any>, request: In, mayStream: boolean): Route {
    // gRPC would report an integer that is out of range as INTERNAL, which is retried.
    const bytes = method.requestSerialize(request);
    const now = performance.now();
    // For a single call, a session would cost more than it saves. But only a session reports the
    // leader, so a channel without such a report opens one in any case.
    if (now - this.usedAt < IDLE_MS || !this.leadership) this.listen();
    this.usedAt = now;
    const isWrite = (request as Partial<TxnRequest>).origin !== undefined;
    // If an earlier session of this connection has worked, calls need not wait for the next one.
    const isRefused = isWrite && now - this.refusedAt < FAILURE_PAUSE_MS;
    const canStream = mayStream && this.leadership && !isRefused;
    const session = canStream ? this.session : undefined;
    const field = session && fieldOf(method.path, request, bytes.length);
    return { bytes, isWrite, stream: field && { session, field } };
  }

  /** `route` must be from the same turn of the event loop, because its session can end. */
  attempt<Out>(method: MethodDefinition<any, Out>, { bytes, isWrite, stream }: Route, ms: number) {
    return new Promise<Outcome<Out>>((resolve) => {
      let cancel: () => void;
      let timer: NodeJS.Timeout | undefined;
      let lifeTimer: NodeJS.Timeout | undefined;
      const settle = (outcome: Outcome<Out>) => {
        this.attempts.delete(end);
        clearTimeout(timer);
        clearTimeout(lifeTimer);
        resolve(outcome);
      };
      const end = (outcome: Outcome<never>) => {
        settle(outcome);
        cancel();
      };
      const answer = (failure: ServiceError | null, response?: unknown, by?: "reply" | "end") => {
        if (!this.attempts.has(end)) return;
        if (failure?.code !== status.DEADLINE_EXCEEDED) this.silentSince = performance.now();
        settle({ failure, response: response as Out, by });
      };
      const lifeMs = this.mayBeProxy ? this.owner.patienceMs : undefined;
      const leaveIf = (isSilent: () => Promise<boolean>) => {
        lifeTimer = setTimeout(async () => {
          const mustLeave = await isSilent();
          if (!this.attempts.has(end)) return;
          if (mustLeave) end({ failure: this.silence("gives no sign of life") });
          else lifeTimer?.refresh();
        }, lifeMs).unref();
      };
      if (stream) {
        const { session, field } = stream;
        if (lifeMs) leaveIf(async () => !(await session.showsLife(lifeMs)));
        cancel = session.send(field, bytes, isWrite, ms, (failure, response, isEnd) => {
          if (isWrite && failure?.code === status.UNAVAILABLE) this.refusedAt = performance.now();
          answer(failure, response, isEnd ? "end" : "reply");
        });
        const expire = () => end({ failure: this.silence("has not answered in time") });
        timer = setTimeout(expire, Math.max(Math.ceil(ms), 1));
      } else {
        const client = this.connect();
        const wantsHeaders = lifeMs !== undefined && bytes.length <= MAX_CONFIRMED_BYTES;
        const call = client.makeUnaryRequest(
          method.path,
          (same: Buffer) => same,
          method.responseDeserialize,
          bytes,
          this.metadata(wantsHeaders),
          { deadline: Date.now() + ms },
          answer,
        );
        cancel = () => call.cancel();
        if (wantsHeaders) {
          let hasArrived = false;
          call.once("metadata", () => (hasArrived = true));
          leaveIf(async () => !hasArrived && (await this.answers(client, lifeMs)) && !hasArrived);
        }
      }
      if (!this.attempts.size) this.silentSince = this.usedAt;
      this.attempts.add(end);
      if (!this.isWatched) void this.watch();
    });
  }

  /** Opens a session or keeps it open, unless one has failed a short time ago. */
  listen(): void {
    const now = performance.now();
    const { state } = this;
    if (state.name === "streaming") {
      const isLate = !state.session.isOpen && now - state.session.startedAt > OPENING_MS;
      if (!(isLate && this.mayBeService)) state.session.keepOpen();
    } else if (state.name === "paused" && now >= state.until) {
      if (this.client || this.isGiven) this.openSession();
      else void this.testAndOpen();
    }
  }

  /**
   * Returns why an answer must not be used. Only a stream names its cluster, and usually the session
   * has done so before the first answer.
   */
  async identify(): Promise<string | undefined> {
    const { client, owner } = this;
    const ask = async () => {
      const leadership = await greetingOf(this.connect(), metadataOf(owner.token));
      if (!leadership || owner.identity.accepts(leadership, this.isGiven)) {
        this.isIdentified = true;
        return undefined;
      }
      return (
        `${this.address} belongs to another cluster than the one that this client has used, or to ` +
        "a new one without its data. If the cluster was installed again, connect again"
      );
    };
    if (!client && !owner.identity.isKnown) return undefined;
    this.identifying ??= ask().finally(() => (this.identifying = undefined));
    return owner.identity.isKnown ? this.identifying : undefined;
  }

  /** Ends all attempts, because another node has replaced this one as the leader. */
  abandon(): void {
    const failure = this.silence("does not answer, and another node is the leader");
    for (const end of this.attempts) end({ failure, by: "end" });
  }

  /** The next session gets the present token. Attempts that were sent still get their answers. */
  endSession(): void {
    this.session?.retire();
    this.state = pausedFor(0);
  }

  /** The next use connects again. Attempts that were sent still get their answers. */
  disconnect(): void {
    if (this.state.name !== "paused") this.endSession();
    if (this.client) this.owner.dialer.hangUp(this.client, this.attempts.size > 0);
    clearTimeout(this.connectingTimer);
    this.client = this.leadership = undefined;
  }

  close(): void {
    const failure = serviceError(status.CANCELLED, "the client is closed");
    for (const end of this.attempts) end({ failure });
    this.disconnect();
  }

  onLeadership(_: Session, leadership: Leadership): void {
    this.isIdentified = this.owner.accepts(this, leadership);
    if (this.isIdentified) {
      [this.leadership, this.refusedAt] = [leadership, -Infinity];
    } else {
      this.disconnect();
      this.state = pausedFor(REFUSAL_PAUSE_MS);
    }
    this.owner.onLeadership();
  }

  onEnd(session: Session, failure: ServiceError): void {
    this.state = pausedFor(0);
    if (session.isOpen) return;
    const { reason, retryMs } = new KvorumError(failure);
    const failureMs = this.isGiven ? FAILURE_PAUSE_MS : UNREACHABLE_PAUSE_MS;
    const pauseMs = retryMs === undefined ? REFUSAL_PAUSE_MS : failureMs;
    // Each partition has its own leader, and the nodes know better which one a call needs.
    this.state = pausedFor(reason === "CROSS_PARTITION" ? Infinity : pauseMs);
    this.leadership = undefined;
    // gRPC would try to connect forever. A node that is only slow must not get new connections.
    const isBroken = failure.code === status.UNAVAILABLE && !isFromNode(failure);
    const isStuck = failure.code === status.CANCELLED && this.mayBeService;
    if ((isBroken || isStuck) && !this.attempts.size) this.disconnect();
  }

  private get session(): Session | undefined {
    return this.state.name === "streaming" ? this.state.session : undefined;
  }

  private get isReady(): boolean {
    return this.client?.getChannel().getConnectivityState(false) === connectivityState.READY;
  }

  private get mayBeService(): boolean {
    return this.isGiven && this.owner.hasOneAddress;
  }

  /** Whether each RPC of this connection may reach another node. */
  private get mayBeProxy(): boolean {
    return this.isGiven && !this.leadership?.members.includes(this.address);
  }

  private metadata(wantsSignsOfLife: boolean): Metadata {
    const metadata = metadataOf(this.owner.token);
    if (wantsSignsOfLife) metadata.set("kvorum-signs-of-life", "true");
    return metadata;
  }

  /** Whether any node answers a new RPC. If none does, `check` decides about all attempts. */
  private async answers(client: Client, ms: number): Promise<boolean> {
    if (client !== this.client) return true; // The channel has left this connection.
    if (!this.isReady) return false;
    this.answering ??= anyNodeAnswers(client, ms).finally(() => (this.answering = undefined));
    return this.answering;
  }

  private connect(): Client {
    if (!this.client) {
      this.client = this.owner.dialer.dial(this.address);
      this.connectedAt = performance.now();
      this.connectingTimer = setTimeout(() => this.stopConnecting(), OPENING_MS).unref();
    }
    this.isIdentified &&= this.isReady;
    this.connectingTimer?.refresh(); // After a lost connection, each use lets gRPC connect again.
    return this.client;
  }

  /** A socket that is still connecting would keep the program running, even if it is unused. */
  private stopConnecting(): void {
    if (this.session || this.attempts.size) this.connectingTimer?.refresh();
    else if (!this.isReady) this.disconnect();
  }

  private openSession(): void {
    const metadata = this.metadata(this.mayBeProxy && this.owner.patienceMs !== undefined);
    // A name that is no valid metadata is no valid namespace either, as the first call will learn.
    metadata.set("kvorum-namespace", this.owner.namespace.replace(/[^!-~]/g, "?"));
    this.state = { name: "streaming", session: new Session(this.connect(), metadata, this) };
  }

  private async testAndOpen(): Promise<void> {
    const testing: State = { name: "testing" };
    this.state = testing;
    const isReachable = await this.owner.dialer.isReachable(this.address);
    if (this.state !== testing) return;
    if (isReachable) this.openSession();
    else this.state = pausedFor(UNREACHABLE_PAUSE_MS);
  }

  private silence(problem: string): ServiceError {
    return serviceError(status.DEADLINE_EXCEEDED, `the node at ${this.address} ${problem}`);
  }

  private async watch(): Promise<void> {
    this.isWatched = true;
    for (let ticks = 0; ;) {
      const since = this.silentSince;
      await pause(SILENCE_TICK_MS);
      if (!this.attempts.size) break;
      ticks = since === this.silentSince ? ticks + 1 : 0;
      this.owner.onSilence(this, ticks);
      const { patienceMs = Infinity } = this.owner;
      const silentMs = performance.now() - Math.max(this.silentSince, this.checkedAt);
      if (silentMs >= patienceMs && !this.isChecking) void this.check(patienceMs);
    }
    this.isWatched = false;
  }

  private async check(ms: number): Promise<void> {
    const { client, silentSince } = this;
    if (!client || !this.attempts.size) return;
    this.isChecking = true;
    let next: Client | undefined;
    const dialNext = () =>
      client === this.client ? (next = this.owner.dialNext(this)) : undefined;
    const problem = await whyLeave(client, dialNext, ms);
    if (next) this.owner.dialer.hangUp(next);
    [this.isChecking, this.checkedAt] = [false, performance.now()];
    if (!problem || silentSince !== this.silentSince) return;
    for (const end of this.attempts) end({ failure: this.silence(problem) });
  }
}
