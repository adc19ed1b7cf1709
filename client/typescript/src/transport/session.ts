// One Session stream (kv.proto). The calls of one turn of the event loop share a message.
//
// A session makes no decisions. It passes on the replies, and what the node says about the leader.
// It ends when it is not used, because grpc-js keeps a program running while a stream is open.
import { BinaryWriter, WireType } from "@bufbuild/protobuf/wire";
import { status } from "@grpc/grpc-js";
import type { Client, ClientDuplexStream, Metadata, ServiceError } from "@grpc/grpc-js";
import { Batching } from "./batching.js";
import { errorOfReply, serviceError } from "../base/errors.js";
import {
  KVService,
  Reply,
  SessionRequest,
  type SessionResponse,
} from "../generated/kvorumpb/v1/kv.js";
import type { Leadership, ReplyPart, TxnRequest } from "../generated/kvorumpb/v1/kv.js";
import { clearTimeout, performance, setImmediate, setTimeout } from "../base/timers.js";
import { untraced } from "../base/tracing.js";
import { pause } from "./health.js";

/** A session ends after this time without use. */
export const IDLE_MS = 1_000;
/** A frozen node would never confirm the end of its stream. */
const GOODBYE_MS = 200;
/** A larger call would delay the calls behind it. */
const MAX_CALL_BYTES = 64 << 10;
/** Nodes and proxies are made for messages of up to 1 MiB. */
const MAX_MESSAGE_BYTES = 512 << 10;
/** The results of so many operations fit into the 4 KiB that the cluster keeps for a retry. */
const MAX_OPERATIONS = 128;
/** A sign of life can wait behind a long response on a link of this speed, which is 100 kbit/s. */
const SLOW_BYTES_PER_MS = 12.5;
/** A write with such an error was executed, such as an addition beyond the bounds of a counter. */
const EXECUTED = [status.OUT_OF_RANGE, status.ALREADY_EXISTS];

/** The name of a method's field in Reply, and its number there and in Call. */
export type Field = readonly ["get" | "list" | "txn" | "registerClient", number];
const FIELDS = new Map<string, Field>([
  [KVService.get.path, ["get", 3]],
  [KVService.list.path, ["list", 4]],
  [KVService.txn.path, ["txn", 7]],
  [KVService.registerClient.path, ["registerClient", 8]],
]);

/** The transactions whose callers repeat them if their results are forgotten. */
export const REPEATED = new WeakSet<object>();

/** Returns the field for a call, or undefined if the call needs an RPC of its own. */
export function fieldOf(path: string, request: unknown, bytes: number): Field | undefined {
  if (bytes > MAX_CALL_BYTES) return undefined;
  const { origin, transaction } = request as Partial<TxnRequest>;
  if (origin && transaction && !REPEATED.has(transaction)) {
    // A proxy can end a stream at any time, and the retry of a write gets only a small result.
    const steps = [...transaction.operations, ...transaction.otherwise];
    const returnsRecords = steps.some(
      (step) => step.get || step.list || (step.put ?? step.delete)?.returnPrevious,
    );
    if (returnsRecords || steps.length > MAX_OPERATIONS) return undefined;
  }
  return FIELDS.get(path);
}

/** `isEnd`: the failure is the end of the stream, and not the reply to the call. */
type Answer = (failure: ServiceError | null, response?: unknown, isEnd?: boolean) => void;

export interface SessionOwner {
  onLeadership(session: Session, leadership: Leadership): void;
  /** Is not called for a session that was retired. */
  onEnd(session: Session, failure: ServiceError): void;
}

export class Session {
  readonly startedAt = performance.now();
  /** True after the first message of the node. */
  isOpen = false;
  /**
   * Whether the node has executed its last write, and has reported no election since. Otherwise,
   * it could refuse one write, become the leader, and apply the next one.
   */
  keepsOrder = false;
  private readonly stream: ClientDuplexStream<Buffer, SessionResponse>;
  private readonly calls = new Map<number, { field: Field; isWrite: boolean; answer: Answer }>();
  private readonly batching = { all: new Batching(), reads: new Batching() };
  /** The replies above 1 MiB that have partly arrived. */
  private readonly parts = new Map<bigint, { data: Buffer[]; missing: number }>();
  private unsent: Uint8Array[] = [];
  private unsentBytes = 0;
  private hasUnsentReads = false;
  private isFlushPlanned = false;
  private flushTimer?: NodeJS.Timeout;
  private lastId = 0;
  /** Until when the last message shows that the node is alive. */
  private aliveAt = -Infinity;
  private checking?: Promise<boolean>;
  private usedAt = performance.now();
  private timer: NodeJS.Timeout;
  private state: "active" | "retired" | "ended" = "active";

  constructor(
    client: Client,
    metadata: Metadata,
    private readonly owner: SessionOwner,
  ) {
    const { path, responseDeserialize } = KVService.session;
    const same = (bytes: Buffer) => bytes;
    this.stream = untraced(() =>
      client.makeBidiStreamRequest(path, same, responseDeserialize, metadata),
    );
    this.stream.on("data", (response: SessionResponse) => this.receive(response));
    // Replies that have arrived before the error may still be on their way to `receive`.
    this.stream.on("error", (failure: ServiceError) => setImmediate(() => this.end(failure)));
    this.stream.on("status", ({ code }) => {
      if (code !== status.OK) return;
      setImmediate(() => this.end(serviceError(status.UNAVAILABLE, "the stream has ended")));
    });
    this.timer = setTimeout(() => this.endIfIdle(), IDLE_MS).unref();
  }

  get isActive(): boolean {
    return this.state === "active";
  }

  /** Sends a serialized request. Returns a function that gives up the call. */
  send(field: Field, request: Buffer, isWrite: boolean, ms: number, answer: Answer): () => void {
    const id = ++this.lastId;
    const writer = new BinaryWriter().tag(1, WireType.LengthDelimited).fork(); // calls
    writer.tag(1, WireType.Varint).uint64(id);
    writer.tag(2, WireType.Varint).int32(Math.max(1, Math.floor(ms)));
    writer.tag(field[1], WireType.LengthDelimited).bytes(request);
    // Serialized messages with one call each, one after the other, are a message with all calls.
    this.unsent.push(writer.join().finish());
    this.hasUnsentReads ||= !isWrite;
    this.calls.set(id, { field, isWrite, answer });
    if ((this.unsentBytes += request.length) > MAX_MESSAGE_BYTES) this.flush();
    else this.planFlush();
    return () => this.forget(id);
  }

  /** Whether the node answers an empty request within `ms`, which no proxy can do for it. */
  showsLife(ms: number): Promise<boolean> {
    const ask = async () => {
      const askedAt = performance.now();
      if (!this.isActive) return true; // A retired stream cannot ask.
      const request = SessionRequest.fromPartial({ keepAlive: true });
      this.stream.write(Buffer.from(SessionRequest.encode(request).finish()));
      await pause(ms);
      return this.aliveAt >= askedAt;
    };
    return (this.checking ??= ask().finally(() => (this.checking = undefined)));
  }

  /** Counts as a use, so that the node goes on to report the leader. */
  keepOpen(): void {
    this.usedAt = performance.now();
  }

  /** Takes no further calls, and ends when the others are answered or given up. */
  retire(): void {
    if (!this.isActive) return;
    this.flush();
    this.state = "retired";
    this.stream.end();
    this.cancelIfDone();
  }

  /** Waits for the end of this turn of the event loop, in which further calls may follow. */
  private planFlush(): void {
    if (this.isFlushPlanned || !this.unsent.length) return;
    this.isFlushPlanned = true;
    setImmediate(() => {
      this.isFlushPlanned = false;
      clearTimeout(this.flushTimer);
      const { all, reads } = this.batching;
      const readsAt = this.hasUnsentReads ? reads.dueAt(this.calls.size) : Infinity;
      const waitMs = Math.min(all.dueAt(this.calls.size), readsAt) - performance.now();
      if (waitMs > 0) this.flushTimer = setTimeout(() => this.flush(), waitMs).unref();
      else this.flush();
    });
  }

  private flush(): void {
    if (!this.unsent.length || !this.isActive) return;
    const [firstId, now] = [this.lastId - this.unsent.length + 1, performance.now()];
    this.batching.all.noteMessage(firstId, now);
    if (this.hasUnsentReads) this.batching.reads.noteMessage(firstId, now);
    this.stream.write(Buffer.concat(this.unsent));
    [this.unsent, this.unsentBytes, this.hasUnsentReads] = [[], 0, false];
  }

  private receive({ leadership, replies, part, nextBytes }: SessionResponse): void {
    this.aliveAt = performance.now() + nextBytes / SLOW_BYTES_PER_MS;
    const hasNewLeader = leadership && this.isOpen;
    this.isOpen = true;
    if (leadership && this.isActive) this.owner.onLeadership(this, leadership);
    const [whole, now] = [part && this.assemble(part), performance.now()];
    for (const reply of whole ? [...replies, whole] : replies) {
      const id = Number(reply.id);
      const call = this.calls.get(id);
      if (!call) continue;
      this.batching.all.noteAnswer(id, now);
      if (call.isWrite) this.keepsOrder = !reply.error || EXECUTED.includes(reply.error.code);
      else this.batching.reads.noteAnswer(id, now);
      this.forget(id);
      call.answer(reply.error ? errorOfReply(reply.error) : null, reply[call.field[0]]);
    }
    if (hasNewLeader) this.keepsOrder = false;
    this.planFlush();
  }

  private assemble({ id, data, totalBytes }: ReplyPart): Reply | undefined {
    const reply = this.parts.get(id) ?? { data: [], missing: Number(totalBytes) };
    this.parts.set(id, reply);
    reply.data.push(data);
    if ((reply.missing -= data.length) > 0) return undefined;
    this.parts.delete(id);
    return Reply.decode(Buffer.concat(reply.data));
  }

  private forget(id: number): void {
    if (!this.calls.delete(id) || this.calls.size) return;
    this.keepOpen();
    this.cancelIfDone();
  }

  private cancelIfDone(): void {
    if (this.state !== "retired" || this.calls.size) return;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.stream.cancel(), this.isOpen ? GOODBYE_MS : 0).unref();
  }

  private endIfIdle(): void {
    if (!this.isActive) return;
    const leftMs = this.calls.size ? IDLE_MS : this.usedAt + IDLE_MS - performance.now();
    if (leftMs > 0) {
      this.timer = setTimeout(() => this.endIfIdle(), leftMs).unref();
    } else {
      this.retire();
      this.owner.onEnd(this, serviceError(status.CANCELLED, "the stream is not used"));
    }
  }

  private end(failure: ServiceError): void {
    const wasActive = this.isActive;
    this.state = "ended";
    clearTimeout(this.timer);
    if (wasActive) this.owner.onEnd(this, failure);
    for (const { answer } of this.calls.values()) answer(failure, undefined, true);
    this.calls.clear();
  }
}

/** Returns the first message of a new session, or undefined if a proxy passes no streams. */
export function greetingOf(client: Client, metadata: Metadata): Promise<Leadership | undefined> {
  return new Promise((resolve) => {
    const onLeadership = (session: Session, leadership: Leadership) => {
      session.retire();
      resolve(leadership);
    };
    new Session(client, metadata, { onLeadership, onEnd: () => resolve(undefined) });
  });
}
