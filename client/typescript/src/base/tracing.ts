// Records a span for each call within a trace of OpenTelemetry. It never begins a trace.
//
// The instrumentation of gRPC cannot see the calls on a stream. This module needs no dependency,
// because all copies of @opentelemetry/api 1.x share their tracers through one global object.
import { KvorumError } from "./errors.js";
import type { Transaction } from "../generated/kvorumpb/v1/command.js";

const API = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");
const SUPPRESSED = Symbol.for("OpenTelemetry SDK Context Key SUPPRESS_TRACING");
/** SpanKind.CLIENT and SpanStatusCode.ERROR. */
const [CLIENT, ERROR] = [2, 2];

/** Undefined if the program does not use OpenTelemetry. */
const api = () => (globalThis as any)[API];

/** The names and attributes are those of Python. Keys and messages of errors are left out. */
export function traced<T>(
  request: "get" | "list" | Transaction,
  namespace: string,
  call: () => Promise<T>,
): Promise<T> {
  const tracer = api()?.context?.active().getValue(SPAN) && api().trace?.getTracer("kvorum");
  if (!tracer) return call();
  const name = typeof request === "string" ? request : nameOf(request);
  const attributes = {
    "db.system.name": "kvorum",
    "db.operation.name": name,
    ...(namespace === "default" ? {} : { "db.namespace": namespace }),
  };
  return tracer.startActiveSpan(name, { kind: CLIENT, attributes }, async (span: any) => {
    try {
      return await call();
    } catch (error) {
      const type = error instanceof KvorumError ? error.reason : (error as Error).name;
      span.setAttribute("error.type", type).setStatus({ code: ERROR });
      throw error;
    } finally {
      span.end();
    }
  });
}

/** A stream serves many requests, so the one that happens to open it must not get its span. */
export function untraced<T>(open: () => T): T {
  const context = api()?.context;
  return context ? context.with(context.active().setValue(SUPPRESSED, true), open) : open();
}

function nameOf({ operations }: Transaction): string {
  const only = operations.length === 1 && Object.entries(operations[0]).find(([, set]) => set);
  return only ? only[0].replace(/[A-Z]/g, "_$&").toLowerCase() : "transaction";
}
