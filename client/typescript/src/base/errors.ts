// The error of a call that has failed in the cluster, or on its way there.
import { Metadata, status } from "@grpc/grpc-js";
import type { ServiceError } from "@grpc/grpc-js";
import { shareBetweenBundles } from "./bundles.js";
import { ErrorInfo, RetryInfo } from "../generated/google/rpc/error_details.js";
import { Status } from "../generated/google/rpc/status.js";
import type { Transaction } from "../generated/kvorumpb/v1/command.js";

const DETAILS = "grpc-status-details-bin";
const { ABORTED, CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, UNKNOWN } = status;
const UNANSWERED = [ABORTED, CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, UNKNOWN];

export class KvorumError extends Error {
  /** A reason from kv.proto, such as "UNIQUE_VIOLATION", or else the name of the status code. */
  readonly reason: string;
  readonly metadata: Record<string, string>;
  /** False if it is certain that no attempt of the write was applied. */
  readonly mayBeApplied: boolean;
  /** Whether the cluster has not answered in time. The same call can succeed later. */
  readonly isOutage: boolean;
  /** The pause before the next attempt. Undefined if the client does not retry this error. */
  readonly retryMs?: number;

  constructor(cause: ServiceError, earlier?: KvorumError) {
    super(cause.message, { cause });
    const [packed] = cause.metadata.get(DETAILS);
    const details = packed ? Status.decode(packed as Buffer).details : [];
    const detail = (type: string) =>
      details.find(({ typeUrl }) => typeUrl.endsWith(type))?.value ?? Buffer.alloc(0);
    const { reason, metadata } = ErrorInfo.decode(detail("google.rpc.ErrorInfo"));
    const { retryDelay } = RetryInfo.decode(detail("google.rpc.RetryInfo"));
    const isUnanswered = !retryDelay && UNANSWERED.includes(cause.code);
    this.reason = reason || status[cause.code];
    this.metadata = metadata;
    this.mayBeApplied = earlier?.mayBeApplied || isUnanswered || reason === "RESULT_FORGOTTEN";
    if (retryDelay) this.retryMs = Number(retryDelay.seconds) * 1000 + retryDelay.nanos / 1e6;
    if (isUnanswered) this.retryMs = 100;
    this.isOutage = this.retryMs !== undefined && !(reason === "TIMEOUT" && "limit" in metadata);
  }
}
KvorumError.prototype.name = "KvorumError";
shareBetweenBundles(KvorumError, "KvorumError");

export function serviceError(code: status, details: string): ServiceError {
  return Object.assign(new Error(details), { code, details, metadata: new Metadata() });
}

/** Gives the error in a reply on a stream the form that the error of a unary call has. */
export function errorOfReply(error: Status): ServiceError {
  const failure = serviceError(error.code, error.message);
  failure.message = `${error.code} ${status[error.code]}: ${error.message}`;
  failure.metadata.set(DETAILS, Buffer.from(Status.encode(error).finish()));
  return failure;
}

/** Other errors come from gRPC or from a proxy. */
export const isFromNode = (failure: ServiceError) => failure.metadata.get(DETAILS).length > 0;

type Details = Partial<Pick<KvorumError, "isOutage" | "mayBeApplied" | "metadata">>;

/** Returns an error that the client reports in the place of a node. */
export function clientError(reason: string, message: string, details: Details = {}): KvorumError {
  const error = new KvorumError(serviceError(status.FAILED_PRECONDITION, message));
  return Object.assign(error, { reason }, details);
}

const ABOUT_ALL_OPERATIONS = ["RANGE_TOO_LARGE", "RESULT_TOO_LARGE"];

/** Adds the key of the failed operation. The nodes store errors for retries, so they cannot do it. */
export function nameKey(error: unknown, sent: Transaction): unknown {
  if (!(error instanceof KvorumError) || ABOUT_ALL_OPERATIONS.includes(error.reason)) return error;
  const { metadata, message } = error;
  const branch = "failed_check" in metadata ? sent.otherwise : sent.operations;
  const { put, add, touch } = branch[Number(metadata.operation)] ?? {};
  const key = (put ?? add ?? touch)?.key;
  if (!key) return error;
  metadata.key = Buffer.from(key).toString();
  error.message += ` (key ${JSON.stringify(metadata.key)})`;
  error.stack = error.stack?.replace(message, () => error.message);
  return error;
}

export function aborted({ reason: cause }: AbortSignal): KvorumError {
  const isOutage = cause?.name === "TimeoutError"; // from `AbortSignal.timeout`
  const error = clientError("CALL_ABORTED", "the signal has aborted the call", { isOutage });
  return Object.assign(error, { name: "AbortError", cause });
}

export const hasReason = (error: unknown, reason: string): error is KvorumError =>
  error instanceof KvorumError && error.reason === reason;
