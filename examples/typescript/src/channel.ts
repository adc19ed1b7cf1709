// The connection to one node. It ends the attempts that this node will not answer.
//
// A late answer is no reason to try another node: the cluster may be busy, and a second attempt
// would add load. If the node answers no call at all, the channel therefore sends a health check.
// The attempts end if the node does not answer this check either, or if it is not ready while the
// next node is. In an outage, they wait: only the node can tell that a write was not applied.
// A node that is not connected yet counts as not ready, because all connections may be slow.
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { connectivityState, Metadata, status } from "@grpc/grpc-js";
import type { Client, MethodDefinition, ServiceError } from "@grpc/grpc-js";

const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
/** A HealthCheckResponse with each status. */
const SERVING = Buffer.from([0x08, 0x01]);
const NOT_SERVING = Buffer.from([0x08, 0x02]);

const same = (bytes: Buffer) => bytes;

export function serviceError(code: status, details: string): ServiceError {
  return Object.assign(new Error(details), { code, details, metadata: new Metadata() });
}

export class Channel {
  readonly openedAt = performance.now();
  /** For each attempt in progress, the function that ends it. */
  private readonly attempts = new Set<(failure: ServiceError) => void>();
  /** Since when the node owes an answer and has sent none. */
  private silentSince = 0;
  private isWatched = false;
  private isClosed = false;

  /** `patienceMs` is the silence before a health check, and the time for it. Undefined: none. */
  constructor(
    private readonly address: string,
    private readonly client: Client,
    private readonly connectToNext: () => Client,
    private readonly patienceMs?: number,
  ) {}

  attempt<In, Out>(method: MethodDefinition<In, Out>, request: In, metadata: Metadata, ms: number) {
    // gRPC would report an integer that is out of range as INTERNAL, which is retried.
    const bytes = method.requestSerialize(request);
    return new Promise<[ServiceError | null, Out?]>((resolve) => {
      const call = this.client.makeUnaryRequest(
        method.path,
        same,
        method.responseDeserialize,
        bytes,
        metadata,
        { deadline: Date.now() + ms },
        (failure, response) => {
          if (failure?.code !== status.DEADLINE_EXCEEDED) this.silentSince = performance.now();
          this.attempts.delete(end);
          resolve([failure, response]);
        },
      );
      const end = (failure: ServiceError) => {
        this.attempts.delete(end);
        resolve([failure]);
        call.cancel();
      };
      if (!this.attempts.size) this.silentSince = performance.now();
      this.attempts.add(end);
      if (this.patienceMs && !this.isWatched) void this.watch(this.patienceMs);
    });
  }

  /** Attempts that were already sent still get their answers. */
  close(): void {
    this.isClosed = true;
    this.client.close();
  }

  private async watch(patienceMs: number): Promise<void> {
    this.isWatched = true;
    while (this.attempts.size) {
      const since = this.silentSince;
      await pause(since + patienceMs - performance.now());
      if (since !== this.silentSince || !this.attempts.size) continue;
      if (this.isClosed) return;
      const problem = await this.whyLeave(patienceMs);
      if (since !== this.silentSince) continue;
      this.silentSince = performance.now();
      if (!problem) continue;
      const details = `the node at ${this.address} ${problem}`;
      for (const end of this.attempts) end(serviceError(status.DEADLINE_EXCEEDED, details));
    }
    this.isWatched = false;
  }

  private async whyLeave(ms: number): Promise<string | undefined> {
    const state = this.client.getChannel().getConnectivityState(false);
    const health =
      state === connectivityState.READY ? await checkHealth(this.client, ms) : NOT_SERVING;
    if (!health) return "does not answer";
    if (!health.equals(NOT_SERVING) || this.isClosed) return undefined;
    const next = this.connectToNext(); // Behind a Service, only a new connection leads elsewhere.
    const healthOfNext = await checkHealth(next, ms);
    next.close();
    return healthOfNext?.equals(SERVING) ? "is not ready" : undefined;
  }
}

/** Returns undefined after a silence. An error is an empty answer: a busy node may refuse checks. */
function checkHealth(client: Client, ms: number): Promise<Buffer | undefined> {
  return new Promise((resolve) => {
    const call = client.makeUnaryRequest(HEALTH_CHECK, same, same, Buffer.of(), (_, answer) =>
      resolve(answer ?? Buffer.of()),
    );
    void pause(ms).then(() => {
      resolve(undefined);
      call.cancel();
    });
  });
}

/** If the event loop was blocked, timers run first. This also waits until answers were read. */
async function pause(ms: number): Promise<void> {
  await sleep(Math.max(ms, 0), undefined, { ref: false });
  await setImmediate();
}
