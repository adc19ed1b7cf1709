"""Blocking clients of kvorum and of etcd, with default settings."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from itertools import cycle
from typing import Any, Final

import grpc

import kvorum
from kvorum.patterns.sync import batch_put
from kvorumpb.etcd import etcd_pb2 as pb
from tools.bench.stores import PATIENCE_SECONDS

VALUE: Final = b"x" * 256
TTL_SECONDS: Final = 2
LOAD_RECORDS: Final = 12_800
ETCD_MAX_OPERATIONS: Final = 128
ETCD_LOAD_IN_FLIGHT: Final = 8

type Calls = dict[str, Callable[[str], object]]
"""The blocking calls of a client, by name. Each takes a key, and reads return the value."""


def of_kvorum(kv: kvorum.SyncKV) -> Calls:
    return {
        "get": lambda key: kv.get(key, type="bytes").value,
        "cache hit": lambda key: kv.get(key, type="bytes", consistency="lease").value,
        "put": lambda key: kv.put(key, VALUE, type="bytes"),
        "put with TTL": lambda key: kv.put(key, VALUE, type="bytes", ttl=TTL_SECONDS),
        "load": lambda key: batch_put(
            kv, ((f"{key}:{number}", VALUE) for number in range(LOAD_RECORDS)), type="bytes"
        ),
    }


def of_etcd(stack: ExitStack, leader: str, *others: str) -> Calls:
    client = _EtcdClient(stack, (leader, *others))
    return {
        "get": client.get,
        "cache hit": client.get,  # The only cheaper read of etcd can be stale.
        "put": client.put,
        "put with TTL": client.put_with_ttl,
        "load": client.load,
    }


class _EtcdClient:
    """Makes plain gRPC calls to the first node, until a put fails."""

    def __init__(self, stack: ExitStack, addresses: Sequence[str]) -> None:
        self._channels = cycle(
            stack.enter_context(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))
            for address in dict.fromkeys(addresses)
        )
        self._use_next_node()

    def get(self, key: str) -> bytes:
        return self._range(pb.RangeRequest(key=key.encode()), PATIENCE_SECONDS).kvs[0].value

    def put(self, key: str) -> None:
        """Retry early, because etcd reports a write that a failover has lost only after 7 s."""
        for seconds in (1, *[0.25] * 20, *[1] * PATIENCE_SECONDS):
            with suppress(grpc.RpcError):
                self._put(_put_request(key), seconds)
                return
            self._use_next_node()
        raise TimeoutError("no node of etcd has stored the value")

    def put_with_ttl(self, key: str) -> None:
        lease = self._grant(pb.LeaseGrantRequest(TTL=TTL_SECONDS), PATIENCE_SECONDS)
        self._put(_put_request(key, lease.ID), PATIENCE_SECONDS)

    def load(self, key: str) -> None:
        in_flight = deque[grpc.Future]()
        for first in range(0, LOAD_RECORDS, ETCD_MAX_OPERATIONS):
            request = pb.TxnRequest()
            for number in range(first, first + ETCD_MAX_OPERATIONS):
                request.success.add(request_put=_put_request(f"{key}:{number}"))
            if len(in_flight) == ETCD_LOAD_IN_FLIGHT:
                in_flight.popleft().result()
            in_flight.append(self._txn.future(request, PATIENCE_SECONDS))
        for future in in_flight:
            future.result()

    def _use_next_node(self) -> None:
        channel = next(self._channels)

        def method(name: str, response: Any) -> Any:
            path = f"/etcdserverpb.{name}"
            return channel.unary_unary(
                path, lambda one: one.SerializeToString(), response.FromString
            )

        self._range = method("KV/Range", pb.RangeResponse)
        self._put = method("KV/Put", pb.PutResponse)
        self._txn = method("KV/Txn", pb.TxnResponse)
        self._grant = method("Lease/LeaseGrant", pb.LeaseGrantResponse)


def _put_request(key: str, lease: int = 0) -> pb.PutRequest:
    return pb.PutRequest(key=key.encode(), value=VALUE, lease=lease)
