"""The cases of etcd, and of kvorum's gateway for its API. They make plain gRPC calls."""

import json
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from queue import SimpleQueue
from typing import Any, Final

import grpc

from kvorumpb.etcd import etcd_pb2 as pb
from tools.bench.features import common
from tools.bench.features.cases import FEW, PAGE, TTL_SECONDS, Calls, Work

MAX_OPERATIONS: Final = 128
OPTIONS: Final = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]


class _Client:
    def __init__(self, work: Work, address: str) -> None:
        self._work = work
        channel = work.stack.enter_context(grpc.insecure_channel(address, OPTIONS))

        def method(name: str, response: Any, kind: Any = channel.unary_unary) -> Any:
            path = f"/etcdserverpb.{name}"
            return kind(path, lambda one: one.SerializeToString(), response.FromString)

        self._range = method("KV/Range", pb.RangeResponse)
        self._put = method("KV/Put", pb.PutResponse)
        self._txn = method("KV/Txn", pb.TxnResponse)
        self._grant = method("Lease/LeaseGrant", pb.LeaseGrantResponse)
        self._watch = method("Watch/Watch", pb.WatchResponse, channel.stream_stream)

    def put(self, key: str, value: object, *, ttl: int = 0) -> int:
        lease = self._grant(pb.LeaseGrantRequest(TTL=ttl)).ID if ttl else 0
        return int(self._put(_put_request(key, value, lease)).header.revision)

    def get(self, key: str) -> Any:
        return self._range(pb.RangeRequest(key=key.encode())).kvs[0]

    def change(self, key: str, number: int) -> None:
        """Read a record, and write it if nobody else has."""
        found, request = self.get(key), pb.TxnRequest()
        request.compare.add(key=found.key, target="MOD", mod_revision=found.mod_revision)
        request.success.add(
            request_put=_put_request(key, json.loads(found.value) | {"age": number})
        )
        assert self._txn(request).succeeded

    def put_all(self, items: Mapping[str, Any]) -> None:
        self._transact([{"request_put": _put_request(*item)} for item in items.items()])

    def get_all(self, keys: Sequence[str]) -> list[Any]:
        results = self._transact([{"request_range": {"key": key.encode()}} for key in keys])
        return [json.loads(result.response_range.kvs[0].value) for result in results]

    def list(self, limit: int, *, keys_only: bool = False) -> Sequence[Any]:
        found = self._range(pb.RangeRequest(**self._prefix(), limit=limit, keys_only=keys_only))
        return [one.key if keys_only else json.loads(one.value) for one in found.kvs]

    def events(self, key: str = "", since: int = 0) -> Iterator[Any]:
        """Watch a key, or else the records of the group."""
        requests = SimpleQueue[pb.WatchRequest | None]()
        keys = {"key": key.encode()} if key else self._prefix()
        requests.put(pb.WatchRequest(create_request={**keys, "start_revision": since}))
        responses = self._watch(iter(requests.get, None))
        self._work.stack.callback(requests.put, None)
        assert next(responses).created
        return (json.loads(event.kv.value) for one in responses for event in one.events)

    def rings(self) -> Calls:
        events = self.events(bell := f"bell-{self._work.name}")
        return {"put and its event": lambda n: (self.put(bell, self._work.record(n)), next(events))}

    def _prefix(self) -> dict[str, Any]:
        return {"key": f"{self._work.name}:".encode(), "range_end": f"{self._work.name};".encode()}

    def _transact(self, operations: Sequence[Any]) -> Sequence[Any]:
        firsts = range(0, len(operations), MAX_OPERATIONS)
        requests = (pb.TxnRequest(success=operations[n : n + MAX_OPERATIONS]) for n in firsts)
        return [result for request in requests for result in self._txn(request).responses]


def _put_request(key: str, value: object, lease: int = 0) -> pb.PutRequest:
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return pb.PutRequest(key=key.encode(), value=data, lease=lease)


def _start_gateway(work: Work) -> str:
    listen = ("--listen", "127.0.0.1:0", "--http-listen", "")
    command = (*common.KVORUM, "etcd", "--target", work.target, *listen, "--json")
    log = work.stack.enter_context((work.directory / "gateway.log").open("w"))
    process = work.stack.enter_context(
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
    )
    work.stack.callback(process.terminate)
    assert process.stdout is not None
    return str(json.loads(process.stdout.readline())["grpc"]).removeprefix("http://")


def gateway(work: Work) -> Calls:
    client = _Client(work, _start_gateway(work) if work.store == "kvorum" else work.target)
    client.put_all(work.items(PAGE))
    return {
        "get": lambda _: json.loads(client.get(work.key(0)).value),
        "put": lambda number: client.put(work.key(PAGE + number), work.record(number)),
        "transaction": lambda number: client.change(work.key(0), number),
        "page of 100": lambda _: client.list(PAGE),
        **client.rings(),
    }


def key(work: Work) -> Calls:
    client = _Client(work, work.target)
    return common.keys(client.put, client.get, [1])  # etcd refuses requests above 1.5 MiB.


def range_(work: Work) -> Calls:
    client = _Client(work, work.target)
    return {
        **common.batches(work, client.put_all, client.get_all),
        "scan": lambda _: client.list(work.records),
        "scan of keys": lambda _: client.list(work.records, keys_only=True),
    }


def watch(work: Work) -> Calls:
    client = _Client(work, work.target)
    since = client.put("before", 0)
    client.put_all(work.items(work.records))
    return {
        "replay": lambda _: list(islice(client.events(since=since), work.records)),
        **client.rings(),
    }


def expiring(work: Work) -> Calls:
    client = _Client(work, work.target)
    client.put(work.name, work.record(0), ttl=TTL_SECONDS)
    return {
        "put": lambda number: client.put(work.key(number), work.record(number), ttl=TTL_SECONDS),
        "get": lambda _: json.loads(client.get(work.name).value),
    }


def paginator(work: Work) -> Calls:
    client = _Client(work, work.target)
    client.put_all(work.items(work.records + PAGE))
    return {
        "page of 10": lambda _: client.list(FEW),
        "page of 100": lambda _: client.list(PAGE),
        "page with count": lambda _: client.list(FEW),  # etcd always counts.
    }
