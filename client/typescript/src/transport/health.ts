// Finds out whether a node that has been silent will still answer its calls.
//
// A late answer is no reason to try another node: the cluster may be busy, and a second attempt
// would add load. Calls leave a node if it does not answer a health check either, or if it is not
// ready while the next node is. In an outage, they wait: only the node can tell that a write was
// not applied. A node that is not connected yet counts as not ready, because all connections may
// be slow.
//
// Behind a proxy, any node may answer the health check. There, the node that has a call must show
// itself that it is alive: with the headers of a unary call, or with a message on the session.
import { type Client, connectivityState } from "@grpc/grpc-js";
import { nextTurn, sleep } from "../base/timers.js";

const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
/** A HealthCheckResponse with each status. */
const SERVING = Buffer.from([0x08, 0x01]);
const NOT_SERVING = Buffer.from([0x08, 0x02]);

const same = (bytes: Buffer) => bytes;

/** Returns undefined if the calls should stay. Each check may take `ms`. It closes no client. */
export async function whyLeave(client: Client, dialNext: () => Client | undefined, ms: number) {
  const state = client.getChannel().getConnectivityState(false);
  const health = state === connectivityState.READY ? await checkHealth(client, ms) : NOT_SERVING;
  if (!health) return "does not answer";
  // Behind a Service, only a new connection leads elsewhere.
  const next = health.equals(NOT_SERVING) ? dialNext() : undefined;
  if (!next) return undefined;
  return (await checkHealth(next, ms))?.equals(SERVING) ? "is not ready" : undefined;
}

let turn = 0;

/**
 * Whether any node behind a proxy answers within `ms`. The number of checks varies. Otherwise, a
 * proxy that takes turns could give each retry of a call to the same frozen node.
 */
export function anyNodeAnswers(client: Client, ms: number): Promise<boolean> {
  const checks = Array.from({ length: 2 + (turn++ % 3) }, () => checkHealth(client, ms));
  return new Promise((resolve) => {
    for (const check of checks) void check.then((answer) => answer && resolve(true));
    void Promise.all(checks).then(() => resolve(false));
  });
}

/** Returns undefined after a silence. An error is an empty answer: busy nodes refuse checks. */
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
export async function pause(ms: number): Promise<void> {
  await sleep(Math.max(ms, 0), undefined, { ref: false });
  await nextTurn();
}
