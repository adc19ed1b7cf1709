"""How datacenter.py starts and calls kvorum and etcd. Both have default settings."""

import sys
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any, ClassVar, Final

import grpc

import kvorum
from kvorum.admin import ClusterAdmin
from kvorum.patterns.sync import batch_put
from kvorumpb.etcd import etcd_pb2 as pb
from tools.bench.everyday import PATIENCE_SECONDS
from tools.bench.peers import leader_of
from tools.support.slow_network import DISTANT_HOST, LISTEN_HOST

PORTS: Final = {"n1": 7101, "n2": 7102, "n3": 7103}
"""All ports are free in the network namespace."""
ADDRESSES: Final = {name: f"{DISTANT_HOST}:{port}" for name, port in PORTS.items()}
VALUE: Final = b"x" * 256
TTL_SECONDS: Final = 2
LOAD_RECORDS: Final = 12_800
ETCD_MAX_OPERATIONS: Final = 128
ETCD_LOAD_IN_FLIGHT: Final = 8

Calls = dict[str, Callable[[str], object]]
"""The blocking calls of a client, by name. Each takes a key, and reads return the value."""


@dataclass(frozen=True, slots=True)
class Kvorum:
    name: ClassVar[str] = "kvorum"

    def command(self, node: str) -> list[str]:
        return [
            *(sys.executable, "-m", "kvorum", "node", node, f"--data-dir={node}"),
            *(f"--listen={LISTEN_HOST}:{PORTS[node]}", f"--advertise={ADDRESSES[node]}"),
            "--cluster=" + ",".join(map("=".join, ADDRESSES.items())),
        ]

    async def find_leader(self) -> str:
        async with ClusterAdmin(ADDRESSES.values()) as admin:
            return await admin.find_leader(timeout=PATIENCE_SECONDS)

    def connect(self, stack: ExitStack, _leader: str) -> Calls:
        target = "kvorum://" + ",".join(ADDRESSES.values())
        kv = stack.enter_context(kvorum.open_sync(target, timeout=PATIENCE_SECONDS))
        return {
            "get": lambda key: kv.get(key, type="bytes").value,
            "cache hit": lambda key: kv.get(key, type="bytes", consistency="lease").value,
            "put": lambda key: kv.put(key, VALUE, type="bytes"),
            "put with TTL": lambda key: kv.put(key, VALUE, type="bytes", ttl=TTL_SECONDS),
            "load": lambda key: batch_put(
                kv, ((f"{key}:{number}", VALUE) for number in range(LOAD_RECORDS)), type="bytes"
            ),
        }


@dataclass(frozen=True, slots=True)
class Etcd:
    name: ClassVar[str] = "etcd"
    program: Path

    def command(self, node: str) -> list[str]:
        peers = {name: f"http://{DISTANT_HOST}:{port + 10}" for name, port in PORTS.items()}
        return [
            *(str(self.program), f"--name={node}", "--log-level=error"),
            f"--listen-client-urls=http://{LISTEN_HOST}:{PORTS[node]}",
            f"--advertise-client-urls=http://{ADDRESSES[node]}",
            f"--listen-peer-urls={peers[node].replace(DISTANT_HOST, LISTEN_HOST)}",
            f"--initial-advertise-peer-urls={peers[node]}",
            "--initial-cluster=" + ",".join(map("=".join, peers.items())),
        ]

    async def find_leader(self) -> str:
        return await leader_of(list(ADDRESSES.values()))

    def connect(self, stack: ExitStack, leader: str) -> Calls:
        client = _EtcdClient(stack, leader)
        return {
            "get": client.get,
            "cache hit": client.get,  # The only cheaper read of etcd can be stale.
            "put": client.put,
            "put with TTL": client.put_with_ttl,
            "load": client.load,
        }


class _EtcdClient:
    """Makes plain gRPC calls to the leader."""

    def __init__(self, stack: ExitStack, leader: str) -> None:
        self._channels = cycle(
            stack.enter_context(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))
            for address in dict.fromkeys((leader, *ADDRESSES.values()))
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


Store = Kvorum | Etcd
