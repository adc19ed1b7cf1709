// Sends the requests of a client to its namespace. Each write is applied once.
//
// A request names the ID of its group if possible, so that it cannot reach a later namespace with
// the same name. Other reads compare the ID, and so does the registration that each write needs.
import { randomBytes } from "node:crypto";
import type { MethodDefinition } from "@grpc/grpc-js";
import { type Call, type Connection, isTimeout, type Way } from "./connection.js";
import { clientError, hasReason, nameKey } from "../base/errors.js";
import type { TransactionResult } from "../generated/kvorumpb/v1/command.js";
import { KVService, ListRequest, type TxnRequest } from "../generated/kvorumpb/v1/kv.js";
import type { NamespaceInfo } from "../generated/kvorumpb/v1/namespace.js";
import type { Limits } from "../base/limits.js";
import { partitionOfAll, TAGGED } from "../base/partitions.js";
import { type Turn, WriteOrder } from "./write-order.js";

const isRefusal = (error: unknown, reason: string) =>
  hasReason(error, reason) && !error.mayBeApplied;

function dropped(namespace: string, mayBeApplied = false) {
  const message = `the namespace "${namespace}" was dropped: if it was created again, connect again`;
  return clientError("NAMESPACE_NOT_FOUND", message, { metadata: { namespace }, mayBeApplied });
}

const timeoutOf = (limits?: Limits) => (limits?.end === undefined ? undefined : limits.leftMs);

/** What is special about the writes to the record of a lock or of another lease. */
export interface Leasing {
  /** The partition, if the ranges of the transaction do not select it. */
  partition?: number;
  /** A renewal does not wait behind other calls. A release can begin while the client closes. */
  purpose?: "renewal" | "release";
}

/** Ends a shared step for which no call waits any more. */
class Abandoned extends Error {}

export class Namespace {
  /** Undefined until a node has told it. */
  info?: NamespaceInfo;
  private lookup?: Promise<unknown>;
  /** The patterns that were created before `info` was known, and whether they allow eviction. */
  private readonly unchecked = new Map<string, boolean>();
  private clientId?: Promise<bigint>;
  /** The calls that wait for `lookup` or for `clientId`. */
  private readonly callers = new Set<{ limits?: Limits }>();
  private sequence = 0n;
  /** The numbers of the writes that are in progress, in ascending order. */
  private readonly pending = new Set<bigint>();
  private readonly order = new WriteOrder();

  constructor(
    readonly connection: Connection,
    readonly name: string,
  ) {}

  get partitions(): number {
    return this.info?.partitions || 1;
  }

  /** Returns the field `namespace` for a request to this partition, after `ready`. */
  reference(partition?: number): string {
    const group = this.info!.groups[this.partitions > 1 ? (partition ?? -1) : 0];
    return group && this.name !== "default" ? `@${group.id}` : this.name;
  }

  async ready(limits?: Limits): Promise<void> {
    this.connection.checkOpen();
    if (!this.info) {
      const begin = () => this.lookUp(this.callShared).finally(() => (this.lookup = undefined));
      await this.shared(() => (this.lookup ??= begin()), limits);
    }
    for (const [name, allowEviction] of this.unchecked) this.checkPattern(name, allowEviction);
    this.unchecked.clear();
  }

  checkPattern(name: string, allowEviction: boolean): void {
    if (!this.info) this.unchecked.set(name, allowEviction && (this.unchecked.get(name) ?? true));
    if (this.partitions > 1 && !TAGGED.test(name)) {
      throw new Error(`"${this.name}" has partitions, so use a hash tag: "{${name}}"`);
    }
    if (this.info?.settings?.evict && !allowEviction) {
      throw new Error(`"${this.name}" evicts records, but "${name}" must not lose any`);
    }
  }

  /** For calls that change no record. After the end of `limits`, they make no further attempt. */
  within(limits?: Limits): Call {
    return (method, request) => {
      const next = () => {
        limits?.check();
        return request();
      };
      const way = { timeoutMs: timeoutOf(limits) };
      return this.connection.call(method, next, way).catch(this.rethrow);
    };
  }

  /** For a namespace that was dropped, a node knows only the ID in the request, and not the name. */
  readonly rethrow = (error: unknown): never => {
    const isDropped = this.info && hasReason(error, "NAMESPACE_NOT_FOUND");
    throw isDropped ? dropped(this.name, error.mayBeApplied) : error;
  };

  /** Reads only the revision, which any permission in the namespace allows. */
  probe(call: Call): Promise<unknown> {
    // A list needs all partitions, so one without a leader would keep the others from being used.
    if (!this.info || this.partitions > 1) return this.lookUp(call);
    const range = { start: Buffer.of(0), end: Buffer.of(0) };
    return call(KVService.list, () => ListRequest.create({ namespace: this.reference(), range }));
  }

  read<In extends { namespace: string }, Out>(
    method: MethodDefinition<In, Out>,
    request: In,
    partitionOf: (count: number) => number | undefined,
    limits?: Limits,
  ): Promise<Out> {
    const work = async () => {
      await this.ready(limits);
      const partition = this.partitions > 1 ? partitionOf(this.partitions) : 0;
      request.namespace = this.reference(partition);
      const call = this.within(limits);
      const reading = call(method, () => request);
      if (partition !== undefined) return reading;
      return (await Promise.all([reading, this.lookUp(call, false)]))[0];
    };
    return limits ? limits.race(work()) : work();
  }

  /** A full store accepts the write with `useHeadroom`, at the second attempt. */
  write(
    request: TxnRequest,
    useHeadroom: boolean,
    limits?: Limits,
    leasing?: Leasing,
  ): Promise<TransactionResult> {
    const turn = this.order.begin(request.transaction!);
    const work = async () => {
      try {
        if (leasing?.purpose !== "release") await this.ready(limits);
        return await this.send(request, turn, limits, leasing);
      } catch (error) {
        if (!useHeadroom || !isRefusal(error, "QUOTA_EXCEEDED")) throw error;
        return await this.send({ ...request, useHeadroom }, turn, limits, leasing);
      } finally {
        this.order.end(turn);
      }
    };
    return limits ? limits.race(work(), () => turn.isInDoubt) : work();
  }

  private async send(
    request: TxnRequest,
    turn: Turn,
    limits?: Limits,
    leasing?: Leasing,
  ): Promise<TransactionResult> {
    // The streams of all partitions would need many connections. So only the writes that would
    // otherwise wait for each other get one.
    const needsStream = this.partitions > 1 && turn.needsLane;
    const partition =
      leasing?.partition ??
      (needsStream ? partitionOfAll(request.transaction!, this.partitions) : undefined);
    const namespace = this.reference(partition);
    const group = needsStream && partition !== undefined ? namespace : undefined;
    const way: Way = { turn, group, isUrgent: leasing?.purpose === "renewal" };
    for (;;) {
      let registration: Promise<bigint> | undefined;
      const register = () => (registration = this.clientId ??= this.register());
      const clientId = await this.shared(register, limits);
      // The write gets its number when it is first sent, because the cluster limits how many
      // numbers a client has open.
      let sequence = 0n;
      const next = () => {
        limits?.check(turn.isInDoubt);
        sequence ||= ++this.sequence;
        // A node refuses an acknowledged write. `sequence - 1` may still be on its way.
        const [oldest] = this.pending.add(sequence);
        return { ...request, namespace, origin: { clientId, sequence, acknowledged: oldest - 1n } };
      };
      try {
        way.timeoutMs = timeoutOf(limits);
        return (await this.connection.call(KVService.txn, next, way)).result!;
      } catch (error) {
        if (!hasReason(error, "CLIENT_FORGOTTEN")) {
          return this.rethrow(nameKey(error, request.transaction!));
        }
        if (this.clientId === registration) this.clientId = undefined;
        if (error.mayBeApplied) throw error;
      } finally {
        this.pending.delete(sequence);
      }
    }
  }

  /** A step that calls share has the timeout of the client. A call with more time repeats it. */
  private async shared<T>(step: () => Promise<T>, limits?: Limits): Promise<T> {
    for (const caller = { limits }; ;) {
      const hasMoreTime = (timeoutOf(limits) ?? 0) > this.connection.timeoutMs;
      this.callers.add(caller);
      try {
        return await step();
      } catch (error) {
        if (error instanceof Abandoned) limits?.check();
        else if (hasMoreTime && isTimeout(error)) await this.probe(this.within(limits));
        else throw error;
      } finally {
        this.callers.delete(caller);
      }
    }
  }

  /** For a shared step. Attempts without a caller would delay `close` and the end of the program. */
  private readonly callShared: Call = (method, request) =>
    this.within()(method, () => {
      for (const caller of this.callers) if (caller.limits?.hasEnded) this.callers.delete(caller);
      if (!this.callers.size) throw new Abandoned();
      return request();
    });

  private async register(): Promise<bigint> {
    let clientId = 0n;
    try {
      await this.callShared(KVService.registerClient, () => {
        clientId = randomBytes(8).readBigUInt64BE(); // Each attempt needs a new ID: see Origin.
        return { namespace: this.reference(), clientId };
      });
      if (this.partitions > 1) await this.lookUp(this.callShared, false);
      return clientId;
    } catch (error) {
      this.clientId = undefined;
      throw error;
    }
  }

  /** Throws if the name belongs to a later namespace. IDs ascend, and a node can lag. */
  private async lookUp(call: Call, linearizable = true): Promise<void> {
    const { name } = this;
    const [found] = (await call(KVService.getNamespaces, () => ({ name, linearizable })))
      .namespaces;
    if (found.id > (this.info ??= found).id) throw dropped(name);
  }
}
