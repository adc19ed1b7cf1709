// The public names of the package.
import { takeBackRequire } from "./bundled-require.js";

export type { CallOptions } from "./arguments.js";
export type { Atomic } from "./atomic.js";
export type { Change } from "./change.js";
export { Kvorum, type ListOptions, type Page } from "./client.js";
export { type Entry, fromJson, prefixRange, toJson, utf8 } from "./encoding.js";
export { KvorumError } from "./errors.js";
export { expressStore, type ExpressStoreOptions } from "./express-store.js";
export type { Options } from "./options.js";
export { batchDelete, batchGet, BatchInterrupted, batchPut } from "./patterns/batch.js";
export { Cache } from "./patterns/cache.js";
export { Collection, type Index, type IndexRange, type IndexValue } from "./patterns/collection.js";
export { Counter } from "./patterns/counter.js";
export { Expiring } from "./patterns/expiring.js";
export { FeatureFlags } from "./patterns/feature-flags.js";
export {
  type Context,
  deleteFlag,
  evaluate,
  type Flag,
  readFlag,
  setFlag,
} from "./patterns/flags.js";
export type { FieldIndex } from "./patterns/index-definitions.js";
export type { IndexType } from "./patterns/index-types.js";
export { range } from "./patterns/index-values.js";
export { type Held, Lock, type LockOptions } from "./patterns/lock.js";
export { page } from "./patterns/pagination.js";
export { type JobOptions, Queue } from "./patterns/queue.js";
export { RateLimiter } from "./patterns/rate-limiter.js";
export { SessionStore } from "./patterns/sessions.js";
export { Stream, type StreamEntry } from "./patterns/stream.js";
export type { StreamWriter } from "./patterns/stream-writer.js";
export type { Transaction } from "./transaction.js";
export { outsideTransaction } from "./transaction-guard.js";
export { rateLimitStore } from "./rate-limit-store.js";
export type { KeyChange, Revision, Watch, WatchOptions } from "./watch.js";

takeBackRequire();
