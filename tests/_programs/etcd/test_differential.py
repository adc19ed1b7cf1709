"""Sends the same random requests to a real etcd and to the gateway, and compares everything.

    ETCD_PROGRAM=/path/to/etcd ETCD_SEEDS=200 pytest tests/_programs/etcd/test_differential.py

The default is the etcd of KUBERNETES_PROGRAMS.
Answers may differ only in what `normalized` removes.
"""

import asyncio
import os
import subprocess
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc.aio
import pytest
from google.protobuf.message import Message

from kvorum._programs.etcd.errors import Known
from kvorum._programs.etcd.records import span_of
from kvorum._programs.etcd.server.users import Target
from kvorum._programs.local_cluster.processes import free_ports
from kvorumpb.etcd import etcd_pb2 as pb
from tests.support.deploy.manifests import program
from tests.support.etcd.etcd_requests import Requests
from tests.support.etcd.gateways import MEMORY, channel_to, gateway
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow

SEEDS: Final = int(os.environ.get("ETCD_SEEDS", "4"))
ROUNDS: Final = 12
CALLS_IN_A_ROUND: Final = 100

KV: Final = "/etcdserverpb.KV/"
LEASE: Final = "/etcdserverpb.Lease/Lease"
LOCK: Final = "/v3lockpb.Lock/"
ELECTION: Final = "/v3electionpb.Election/"

REFUSALS: Final = [
    (grpc.StatusCode[known.value[0].name], known.value[1])
    for known in (
        Known.KEY_NOT_FOUND,
        Known.LEASE_NOT_FOUND,
        Known.COMPACTED,
        Known.FUTURE_REVISION,
    )
]
"""If several of them apply to a request, old versions of etcd report another one than 3.7."""


def normalized(message: Any) -> Any:
    """Remove the identity of the server, the times that are left, and arbitrary orders."""
    if hasattr(message, "header"):
        message.header.CopyFrom(pb.ResponseHeader(revision=message.header.revision))
    if isinstance(message, pb.LeaseTimeToLiveResponse):
        message.keys.sort()
        if message.grantedTTL - 200 < message.TTL <= message.grantedTTL and message.TTL > 0:
            message.TTL = message.grantedTTL
    if isinstance(message, pb.LeaseLeasesResponse):
        message.leases.sort(key=lambda lease: lease.ID)
    return message


class Side:
    """etcd or the gateway, with one stream of watches."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.events: dict[int, list[pb.Event]] = defaultdict(list)
        self.ends: dict[int, int] = {}
        """The `compact_revision` of each watch that has ended."""
        self._created: asyncio.Queue[pb.WatchResponse] = asyncio.Queue()
        self._watches = self.stream("/etcdserverpb.Watch/Watch", pb.WatchResponse)

    def stream(self, path: str, response: Any) -> Any:
        serialize: Any = lambda request: request.SerializeToString()  # noqa: E731 - for any class
        return self.channel.stream_stream(path, serialize, response.FromString)(wait_for_ready=True)

    async def call(self, path: str, request: Message) -> Any:
        """Return the response, or the status code and the text of the error."""
        name = type(request).__name__.removesuffix("Request")
        method: Any = self.channel.unary_unary(path)
        call = method(request.SerializeToString(), wait_for_ready=True)
        try:
            return normalized(getattr(pb, f"{name}Response").FromString(await call))
        except grpc.aio.AioRpcError as error:
            return error.code(), error.details()

    async def watch(self, request: pb.WatchCreateRequest) -> pb.WatchResponse:
        await self._watches.write(pb.WatchRequest(create_request=request))
        return await self._created.get()

    async def cancel(self, watch_id: int) -> None:
        if watch_id not in self.ends:
            cancel = pb.WatchCancelRequest(watch_id=watch_id)
            await self._watches.write(pb.WatchRequest(cancel_request=cancel))
            await eventually(lambda: watch_id in self.ends)

    async def receive(self) -> None:
        async for response in self._watches:
            self.events[response.watch_id] += response.events
            if response.created:
                self._created.put_nowait(normalized(response))
            elif response.canceled:
                self.ends[response.watch_id] = response.compact_revision

    async def events_up_to(self, watch_id: int, revision: int, key: bytes) -> object:
        """Wait for the last event that the watch will get, or for its end."""
        events = self.events[watch_id]

        def is_complete() -> bool:
            has_last = any((e.kv.mod_revision, e.kv.key) == (revision, key) for e in events[-1:])
            return has_last or watch_id in self.ends

        await eventually(is_complete)
        return events, self.ends.get(watch_id)


@dataclass
class Pair:
    etcd: Side
    gateway: Side
    is_old: bool

    async def call(self, path: str, request: Message) -> Any:
        expected, actual = await asyncio.gather(
            self.etcd.call(path, request), self.gateway.call(path, request)
        )
        if not self.is_old:
            _drop_leases_without_values(request, actual)
        elif expected in REFUSALS and actual in REFUSALS and path in (KV + "Put", KV + "Txn"):
            return actual
        if actual != expected:
            parts = {path: request, "etcd": expected, "gateway": actual}
            pytest.fail("\n".join(f"{k}: {' '.join(str(v).split())}" for k, v in parts.items()))
        return actual


def _drop_leases_without_values(request: Message, response: object) -> None:
    """etcd 3.7 leaves out the lease if it reads no values. The gateway behaves like 3.6."""
    if isinstance(request, pb.TxnRequest) and isinstance(response, pb.TxnResponse):
        branch = request.success if response.succeeded else request.failure
        for operation, answer in zip(branch, response.responses, strict=True):
            _drop_leases_without_values(operation.request_range, answer.response_range)
    if isinstance(request, pb.RangeRequest) and isinstance(response, pb.RangeResponse):
        for record in response.kvs:
            if request.keys_only and request.sort_target != pb.RangeRequest.VALUE:
                record.lease = 0


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty etcd. Its timeouts are short, but give the default minimum of leases."""
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = [
        os.environ.get("ETCD_PROGRAM") or program("etcd"),
        f"--data-dir={tmp_path / 'etcd'}",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster=default={peer}",
        "--election-timeout=800",
        "--unsafe-no-fsync",
    ]
    environment = {name: value for name, value in os.environ.items() if "ETCD_" not in name}
    with (
        (tmp_path / "etcd.log").open("w") as log,
        subprocess.Popen(command, stderr=log, env=environment) as process,
    ):
        yield client
        process.kill()


@asynccontextmanager
async def pair_of(etcd: str, target: Target = MEMORY) -> AsyncIterator[Pair]:
    async with gateway(target) as urls, channel_to(etcd) as first, channel_to(urls.grpc) as second:
        sides = Side(first), Side(second)
        receivers = [asyncio.create_task(side.receive()) for side in sides]
        status = await sides[0].call("/etcdserverpb.Maintenance/Status", pb.StatusRequest())
        try:
            yield Pair(*sides, is_old=status.version < "3.7")
        finally:
            for receiver in receivers:
                receiver.cancel()
            await asyncio.gather(*receivers, return_exceptions=True)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_random_requests_and_watches(etcd: str, seed: int, tmp_path: Path) -> None:
    """etcd sends old events in the background, so only rounds without watches are compacted."""
    target = Target(str(tmp_path / "data")) if seed % 2 else MEMORY
    async with pair_of(etcd, target) as pair:
        requests = Requests(seed, is_old=pair.is_old)
        for _ in range(ROUNDS):
            watches: dict[int, pb.WatchCreateRequest] = {}
            compaction = requests.compaction()
            compacted = isinstance(await pair.call(KV + "Compact", compaction), Message)
            for step in range(CALLS_IN_A_ROUND):
                if step % 10 == 0:
                    watch = requests.watch()
                    if step == 0 and compacted and not pair.is_old:  # 3.4 loses its deletes
                        watch.start_revision = compaction.revision
                    created = await pair.etcd.watch(watch)
                    assert await pair.gateway.watch(watch) == created, watch
                    if not created.canceled:
                        watches[created.watch_id] = watch
                response = await pair.call(*requests.call())
                if not isinstance(response, tuple):
                    requests.revision = response.header.revision
            await compare_watches(pair, requests, watches)


async def compare_watches(
    pair: Pair, requests: Requests, watches: dict[int, pb.WatchCreateRequest]
) -> None:
    """Put and delete all keys, so that the last event of each watch is known."""
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in sorted(requests.keys)]
    for _ in range(3):  # reaches the watches that begin in the future
        await pair.call(KV + "Txn", pb.TxnRequest(success=puts))
    deleted = await pair.call(KV + "DeleteRange", pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    requests.revision = deleted.header.revision
    for watch_id, watch in watches.items():
        span = span_of(watch.key, watch.range_end)
        keys = [key for key in requests.keys if span and key in span]
        if keys and len(watch.filters) < 2:
            last = requests.revision - (pb.WatchCreateRequest.NODELETE in watch.filters), max(keys)
            expected = await pair.etcd.events_up_to(watch_id, *last)
            assert await pair.gateway.events_up_to(watch_id, *last) == expected, watch
        await pair.etcd.cancel(watch_id)
        await pair.gateway.cancel(watch_id)
        assert pair.gateway.events[watch_id] == pair.etcd.events[watch_id], watch


async def test_locks_and_elections(etcd: str) -> None:
    async with pair_of(etcd) as pair:
        call = pair.call

        async def wait_in_line(path: str, request: Any) -> asyncio.Task[Any]:
            waiting = asyncio.create_task(call(path, request))
            key = pb.RangeRequest(key=b"%b/%x" % (request.name, request.lease))
            for side in (pair.etcd, pair.gateway):
                while not (await side.call(KV + "Range", key)).kvs:
                    assert not waiting.done(), waiting.result()
            return waiting

        for lease in (10, 11, -12):
            await call(LEASE + "Grant", pb.LeaseGrantRequest(ID=lease, TTL=1_000))
        await call(LOCK + "Lock", pb.LockRequest(name=b"l", lease=99))
        held = await call(LOCK + "Lock", pb.LockRequest(name=b"l", lease=10))
        second = await wait_in_line(LOCK + "Lock", pb.LockRequest(name=b"l", lease=-12))
        await call(LOCK + "Unlock", pb.UnlockRequest(key=held.key))
        await second

        await call(ELECTION + "Leader", pb.LeaderRequest(name=b"e"))
        await call(ELECTION + "Proclaim", pb.ProclaimRequest())
        await call(ELECTION + "Resign", pb.ResignRequest())
        won = await call(ELECTION + "Campaign", pb.CampaignRequest(name=b"e", lease=10, value=b"a"))
        second = await wait_in_line(ELECTION + "Campaign", pb.CampaignRequest(name=b"e", lease=11))
        for _ in range(2):
            await call(ELECTION + "Proclaim", pb.ProclaimRequest(leader=won.leader, value=b"new"))
            await call(ELECTION + "Leader", pb.LeaderRequest(name=b"e"))
            await call(ELECTION + "Resign", pb.ResignRequest(leader=won.leader))
        await second

        await call(LEASE + "Grant", pb.LeaseGrantRequest(ID=20, TTL=-1))
        await call(LEASE + "Revoke", pb.LeaseRevokeRequest(ID=11))
        await call(KV + "Range", pb.RangeRequest(key=b"\0", range_end=b"\0"))
