"""The metrics of a gateway. docs/reference/metrics.md is generated from them."""

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
)

_BUCKETS = tuple(0.0001 * 2**exponent for exponent in range(18))
"""The histogram buckets in seconds. They are the same as those of a node."""


class Metrics:
    def __init__(self) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]  # it has no annotations
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self.calls = Counter(
            "kvorum_etcd_calls",
            "Calls and streams that have ended. `protocol` is `grpc` or `json`, and `code` is the"
            " status code of gRPC.",
            ("protocol", "method", "code"),
            registry=registry,
        )
        self.call_seconds = Histogram(
            "kvorum_etcd_call_duration_seconds",
            "The duration of calls, except for streams and for calls that wait for a lock or an"
            " election.",
            ("method",),
            buckets=_BUCKETS,
            registry=registry,
        )
        self.streams = Gauge(
            "kvorum_etcd_streams",
            "Open streams, and calls that wait for a lock or an election.",
            ("method",),
            registry=registry,
        )
        self.request_bytes = Gauge(
            "kvorum_etcd_request_bytes",
            "The size of the running calls, as it counts towards `MAX_ETCD_RUNNING_BYTES`.",
            registry=registry,
        )
        self.response_bytes = Gauge(
            "kvorum_etcd_response_bytes",
            "The size of the responses that are being collected or sent, also those of watches.",
            registry=registry,
        )
        self.memory_bytes = Gauge(
            "kvorum_etcd_memory_bytes",
            "The estimated memory of all calls and watches, as it counts towards `--memory-bytes`.",
            registry=registry,
        )
        self.tokens = Gauge(
            "kvorum_etcd_tokens",
            "Tokens for which the gateway has a connection to the cluster.",
            registry=registry,
        )
        self.has_leader = Gauge(
            "kvorum_etcd_has_leader",
            "1 if the store has answered the last check of the gateway, and otherwise 0.",
            registry=registry,
        )
