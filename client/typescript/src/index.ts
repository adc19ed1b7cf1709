// The public names of the package.
import { takeBackRequire } from "./base/bundled-require.js";

export type { CallOptions } from "./base/arguments.js";
export type { Atomic } from "./calls/atomic.js";
export type { Change } from "./calls/change.js";
export { Kvorum, type ListOptions } from "./calls/client.js";
export { type Entry, fromJson, type Page, prefixRange, toJson, utf8 } from "./base/encoding.js";
export { KvorumError } from "./base/errors.js";
export { expressStore, type ExpressStoreOptions } from "./integrations/express-session/store.js";
export type { Options } from "./transport/options.js";
export { batchDelete, batchGet, BatchInterrupted, batchPut } from "./patterns/batch.js";
export { Cache } from "./patterns/cache/cache.js";
export type { Stored } from "./patterns/cache/values.js";
export {
  Collection,
  type Index,
  type IndexRange,
  type IndexValue,
} from "./patterns/collection/collection.js";
export { Counter } from "./patterns/counter.js";
export { Expiring } from "./patterns/expiring.js";
export { FeatureFlags } from "./patterns/flags/feature-flags.js";
export {
  type Context,
  deleteFlag,
  evaluate,
  type Flag,
  readFlag,
  setFlag,
} from "./patterns/flags/flags.js";
export type { FieldIndex } from "./patterns/collection/index-definitions.js";
export type { IndexType } from "./patterns/collection/index-types.js";
export { range } from "./patterns/shared/index-values.js";
export { type Held, Lock, type LockOptions } from "./patterns/lock.js";
export { page } from "./patterns/pagination.js";
export { type JobOptions, Queue } from "./patterns/queue.js";
export { RateLimiter } from "./patterns/rate-limiter.js";
export { SessionStore } from "./patterns/sessions.js";
export type { StreamEntry } from "./patterns/stream/entries.js";
export type { StreamReader } from "./patterns/stream/reader.js";
export { Stream, type StreamInfo } from "./patterns/stream/stream.js";
export type { StreamWriter } from "./patterns/stream/writer.js";
export type { Transaction } from "./calls/transaction.js";
export { outsideTransaction } from "./base/transaction-guard.js";
export { type EventResponse, serverSentEvents } from "./integrations/server-sent-events.js";
export { rateLimitStore } from "./integrations/rate-limit-store.js";
export type { KeyChange, Revision, Watch, WatchOptions } from "./calls/watch.js";

takeBackRequire();
