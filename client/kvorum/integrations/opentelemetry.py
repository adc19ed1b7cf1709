"""Spans and metrics of calls, for OpenTelemetry.

    instrument(kv)      # nothing is recorded before this call

Names follow the semantic conventions for database clients (1.33 and later):

    span       get, put, delete, list, add, ..., transaction     of kind CLIENT
      db.system.name            kvorum
      db.namespace              the namespace, unless it is `default`
      db.operation.name         the name of the span
      db.operation.batch.size   the number of operations, if a transaction has several
      kvorum.conflict           true if a check of the transaction failed
      kvorum.keys               only with `record_keys`
      error.type                the reason of a KvorumError, such as UNIQUE_VIOLATION
    metric     db.client.operation.duration, a histogram in seconds. It has the attributes of the
               span except the keys and the batch size, because each value of an attribute creates
               a time series

The histogram also counts the errors for each `error.type`.

Rule of this file: it sets the recorder of a store. Each call is therefore one span, including its
retries, whether a program, a pattern or a thread (`SyncKV`) makes it. Values are never recorded.
Error messages can contain keys, so they are recorded only together with the keys.
"""

from collections.abc import Awaitable, Iterator
from dataclasses import dataclass
from time import perf_counter
from typing import Any, Final

from kvorum._transport.namespace import NamespaceBackend
from kvorum.errors import InvalidArgument, KvorumError
from kvorum.integrations import missing
from kvorum.kv import KV
from kvorum.sync import SyncKV
from kvorumpb.v1.kv_pb2 import Call, Reply

try:
    from opentelemetry import metrics, trace
    from opentelemetry.metrics import Histogram, MeterProvider
    from opentelemetry.trace import Span, SpanKind, Status, StatusCode, Tracer, TracerProvider
except ImportError as error:
    raise missing("opentelemetry", error) from error

type Attributes = dict[str, Any]

MAX_RECORDED_KEYS: Final = 16
"""The maximum for one call."""

_SCOPE: Final = "kvorum"
_SCHEMA: Final = "https://opentelemetry.io/schemas/1.33.0"
_BUCKETS_SECONDS: Final = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
"""The conventions recommend these boundaries."""


def instrument(
    kv: KV | SyncKV,
    *,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
    record_keys: bool = False,
) -> None:
    """Record all further calls of a store, and of the stores that are derived from it later.

    The default providers are those that the program has registered. `record_keys` adds the first
    keys of a call to its span, and also error messages, which can contain keys. Watches are not
    recorded, because they have no end. This sends nothing to the store. Raises `InvalidArgument` if
    the store is already instrumented.

    The histogram of durations has the attributes of the span, except the batch size and the keys.
    """
    backend = _backend_of(kv)
    if backend.recorder is not None:
        raise InvalidArgument(f"{kv!r} is already instrumented")
    tracer = trace.get_tracer(_SCOPE, tracer_provider=tracer_provider, schema_url=_SCHEMA)
    meter = metrics.get_meter(_SCOPE, meter_provider=meter_provider, schema_url=_SCHEMA)
    duration = meter.create_histogram(
        "db.client.operation.duration",
        unit="s",
        description="Duration of database client operations.",
        explicit_bucket_boundaries_advisory=_BUCKETS_SECONDS,
    )
    backend.recorder = _Recorder(tracer, duration, record_keys)


def uninstrument(kv: KV | SyncKV) -> None:
    """Stop recording. Can be called repeatedly."""
    _backend_of(kv).recorder = None


@dataclass(frozen=True)
class _Recorder:
    """Records one span and one duration for each call."""

    tracer: Tracer
    duration: Histogram
    record_keys: bool

    async def __call__(self, call: Call, namespace: str, replying: Awaitable[Reply]) -> Reply:
        name, size = _operation(call)
        attributes: Attributes = {"db.system.name": "kvorum", "db.operation.name": name}
        if namespace != "default":
            attributes["db.namespace"] = namespace
        of_span: Attributes = {}
        if size > 1:
            of_span["db.operation.batch.size"] = size
        if self.record_keys:
            of_span["kvorum.keys"] = [
                _text(key) for key, _ in zip(_keys(call), range(MAX_RECORDED_KEYS), strict=False)
            ]
        began = perf_counter()
        with self.tracer.start_as_current_span(
            name,
            kind=SpanKind.CLIENT,
            attributes={**attributes, **of_span},
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                reply = await replying
            except BaseException as error:  # also if the call is cancelled
                attributes["error.type"] = self._fail(span, error)
                raise
            else:
                if reply.HasField("txn") and not reply.txn.result.succeeded:
                    attributes["kvorum.conflict"] = True
                    span.set_attribute("kvorum.conflict", True)
                return reply
            finally:
                self.duration.record(perf_counter() - began, attributes)

    def _fail(self, span: Span, error: BaseException) -> str:
        reason = error.reason if isinstance(error, KvorumError) else type(error).__name__
        span.set_attribute("error.type", reason)
        span.set_status(Status(StatusCode.ERROR, str(error) if self.record_keys else None))
        return reason


def _backend_of(kv: KV | SyncKV) -> NamespaceBackend:
    return (kv._inner if isinstance(kv, SyncKV) else kv)._backend  # noqa: SLF001 - the rule of this file


def _operation(call: Call) -> tuple[str, int]:
    """The name of the operation, and the number of operations."""
    request = call.WhichOneof("request") or "unknown"
    if request != "txn":
        return request, 1
    operations = call.txn.transaction.operations
    if len(operations) == 1:
        return operations[0].WhichOneof("operation") or "unknown", 1
    return "transaction", len(operations)


def _keys(call: Call) -> Iterator[bytes]:
    """The keys of a call, without those of its checks."""
    match call.WhichOneof("request"):
        case "get":
            yield call.get.key
        case "put":
            yield call.put.key
        case "delete":
            yield call.delete.key
        case "list" if call.list.HasField("prefix"):
            yield call.list.prefix
        case "txn":
            for operation in call.txn.transaction.operations:
                message = getattr(operation, operation.WhichOneof("operation") or "get")
                if "key" in message.DESCRIPTOR.fields_by_name:
                    yield message.key
                elif operation.HasField("append"):
                    yield operation.append.prefix


def _text(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")
