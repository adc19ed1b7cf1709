// The public names of the package. The other modules can still be imported, as "kvorum/client.js",
// but only their names that are listed here are public.
export { Kvorum, type ListOptions, type Page } from "./client.js";
export { KvorumError } from "./connection.js";
export { fromJson, prefixRange, toJson, utf8 } from "./conversions.js";
export type { Entry } from "./encoding.js";
export { expressStore, type ExpressStoreOptions } from "./express-store.js";
export type { Options } from "./options.js";
export { batchDelete, batchGet, BatchInterrupted, batchPut } from "./patterns/batch.js";
export { Cache } from "./patterns/cache.js";
export { Collection, type Index, type IndexRange, type IndexValue } from "./patterns/collection.js";
export { Counter } from "./patterns/counter.js";
export { Expiring } from "./patterns/expiring.js";
export { deleteFlag, evaluate, type Flag, readFlag, setFlag } from "./patterns/flags.js";
export type { FieldIndex } from "./patterns/index-definitions.js";
export type { IndexType } from "./patterns/index-types.js";
export { range } from "./patterns/index-values.js";
export { page } from "./patterns/pagination.js";
export { RateLimiter } from "./patterns/rate-limiter.js";
export { SessionStore } from "./patterns/sessions.js";
