"""A user sees nothing of a namespace in which it has no permission, through any node or method.

The user `web` may write keys that begin with "a:" in `shop`. The users of `SecuredNode` have
permissions only in `default`. `shop` and `secret` are on one node each.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import grpc.aio
import pytest
import pytest_asyncio

import kvorum
from kvorum._base.network.relaying import addressed_to
from kvorum._base.protocol.status import from_status
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import KvorumError, PermissionDenied, Unauthenticated, Unavailable
from kvorum_node.namespaces.gate import Gate
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorumpb.v1 import kv_pb2, watch_pb2
from kvorumpb.v1.cluster_pb2 import GetStatusRequest
from kvorumpb.v1.namespace_pb2 import ChangeNamespacesRequest, GetNamespacesRequest
from tests.support.eventually import eventually
from tests.support.node.calls import error_of
from tests.support.node.secured import Certificates, create_certificates, create_users
from tests.support.node.served import config_at, serving
from tests.support.node.wire_calls import Session, Watches, in_namespace, isolate, refusal, unary
from tests.support.transfers import refused
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

CALLS: dict[str, Any] = {
    "get": kv_pb2.GetRequest(key=b"a:1"),
    "list": kv_pb2.ListRequest(prefix=b"a:", consistency=kv_pb2.STALE),
    "put": kv_pb2.PutRequest(key=b"a:1"),
    "delete": kv_pb2.DeleteRequest(key=b"a:2"),
    "txn": kv_pb2.TxnRequest(),  # it needs no key, and returns the revision
    "register_client": kv_pb2.RegisterClientRequest(client_id=1),
}


@dataclass
class Cluster:
    directory: Path
    certificates: Certificates
    nodes: dict[str, Node]
    """By their addresses."""
    admin: AccessAdmin
    tokens: dict[str, str]
    stack: AsyncExitStack

    async def client(self, user: str, address: str = "") -> WireClient:
        # Without a peer port, every client needs a certificate. A token has priority over it.
        security = Security(self.certificates.tls("reader"), self.tokens[user])
        return await self.stack.enter_async_context(
            WireClient(address or min(self.nodes), security)
        )

    async def change(self, **change: Any) -> GroupId:
        client = await self.client("administrator")
        return GroupId((await unary(client, ChangeNamespacesRequest(**change))).namespace.id)

    async def create(self, name: str) -> GroupId:
        """Also wait for all nodes, because the tests look at their state."""
        group = await self.change(create={"name": name, "settings": {"replicas": 1}})
        nodes = self.nodes.values()
        await eventually(lambda: all(group in node.namespace_map.current.groups for node in nodes))
        await eventually(lambda: any(group in node.replicas for node in nodes))
        return group

    async def add_user(self, name: str, namespace: str) -> None:
        await self.admin.put_role(name, write=["a:"], namespace=namespace)
        await self.admin.put_user(name, roles=[name])
        self.tokens[name] = await self.admin.add_token(name)

    def holder(self, group: GroupId) -> str:
        return next(address for address, node in self.nodes.items() if group in node.replicas)

    def group(self, name: str) -> GroupId:
        return self.nodes[min(self.nodes)].namespace_map.current.resolve(name)[0]

    def audited(self, **wanted: str) -> list[dict[str, Any]]:
        texts = (file.read_text() for file in self.directory.glob("*.audit"))
        lines = [json.loads(line) for text in texts for line in text.splitlines()]
        return [line for line in lines if wanted.items() <= line.items()]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    directory = tmp_path_factory.mktemp("namespaces")
    certificates = create_certificates(directory / "certs", nodes=3)
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    members = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    security, nodes = Security(certificates.tls("root")), dict[str, Node]()

    def remember(*arguments: Any, **options: Any) -> Node:
        node = Node(*arguments, **options)
        nodes[members[str(node)]] = node
        return node

    async with AsyncExitStack() as stack:
        # The tests share the nodes, and together cause more denials in a second than are logged.
        stack.enter_context(mock.patch("kvorum_node.access.audit.MAX_REJECTIONS_PER_SECOND", 10**6))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("kvorum_node.process.server.Node", remember)
            for name, port in ports.items():
                settings = {"name": name, "cluster": members, **certificates.settings(name)}
                log = str(directory / f"{name}.audit")
                config = config_at(directory / name, port, audit_log=log, fsync=False, **settings)
                await stack.enter_async_context(serving(config, security))
        admin = await stack.enter_async_context(AccessAdmin(nodes, security=security))
        tokens = await create_users(admin)
        await admin.enable()
        cluster = Cluster(directory, certificates, nodes, admin, tokens, stack)
        await cluster.add_user("web", "shop")
        for name in ("shop", "secret"):
            await cluster.create(name)
        yield cluster


async def outcomes(client: WireClient, namespace: str) -> list[KvorumError]:
    """The errors of all ways to ask about a namespace."""

    async def of_reply(asking: Awaitable[kv_pb2.Reply]) -> KvorumError:
        return error_of(await asking)

    async def of_watch() -> KvorumError:
        update = await Watches(client).begin(1, namespace=namespace, key=b"a:1")
        return from_status(update.ended)

    asked = [
        refusal(client.cluster(GetStatusRequest(namespace=namespace))),
        refusal(unary(client, GetNamespacesRequest(name=namespace or "default"))),
        of_watch(),
    ]
    for field, template in CALLS.items():
        request = type(template)(namespace=namespace)
        request.MergeFrom(template)
        asked.append(refusal(unary(client, request)))
        asked.append(of_reply(Session(client).ask(**{field: request})))
    if namespace not in ("", "default"):
        asked.append(refusal(Session(client, in_namespace(namespace)).read()))
        asked.append(refusal(Watches(client, in_namespace(namespace)).next()))
    return await asyncio.gather(*asked)


async def test_every_node_denies_every_method_in_the_same_way(cluster: Cluster) -> None:
    """The errors do not show whether a name exists, which name an ID has, or which node leads."""
    by_id = f"@{cluster.group('secret')}"
    for address in cluster.nodes:
        web, writer = [await cluster.client(user, address) for user in ("web", "writer")]
        texts: dict[str, list[str]] = {}
        for client, namespace in (
            *((web, name) for name in ("secret", "missing", by_id, "default", "")),
            (writer, "shop"),
        ):
            errors = await outcomes(client, namespace)
            assert {type(error) for error in errors} == {PermissionDenied}, namespace
            assert not any(error.metadata for error in errors)
            texts[namespace] = [str(error).replace(namespace, "NAME") for error in errors]
        assert texts["secret"] == texts["missing"] == texts[by_id]
    assert cluster.audited(user="web", namespace="secret", operation="Cluster/GetStatus")
    [line, *_] = cluster.audited(user="writer", namespace="shop", operation="KV/put")
    assert (line["result"], line["keys"]) == ("PERMISSION_DENIED", ["'a:1'"])


async def test_a_user_sees_only_the_transfers_of_its_namespace(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "kvorum_node.services.status.transfers_of",
        lambda _, name: [refused(name, reason="5 B free")],
    )
    holder, request = cluster.holder(cluster.group("shop")), GetStatusRequest(namespace="shop")

    async def seen_by(user: str) -> dict[str, str]:
        status = await (await cluster.client(user, holder)).cluster(request)
        return {one.namespace: one.reason for one in status.transfers}

    assert await seen_by("web") == {"shop": "only administrators see the reason"}
    assert (await seen_by("administrator"))["default"] == "5 B free"


async def test_a_user_finds_and_uses_its_own_namespace(cluster: Cluster) -> None:
    group = cluster.group("shop")
    holder = cluster.nodes[cluster.holder(group)]
    for address, node in cluster.nodes.items():
        web = await cluster.client("web", address)
        session = Session(web)
        listed = (await session.ask(get_namespaces={})).get_namespaces
        assert ([one.name for one in listed.namespaces], len(listed.nodes)) == (["shop"], 0)
        assert (session.leadership.term, session.leadership.leader) == (0, str(node))

        await unary(web, kv_pb2.PutRequest(namespace="shop", key=b"a:1"))
        denial = await refusal(unary(web, kv_pb2.PutRequest(namespace="shop", key=b"b:1")))
        assert str(denial).startswith("in the namespace 'shop', no role of the user allows")
        relayed = Session(web, (*in_namespace("shop"), *(addressed_to(str(holder)) or ())))
        assert (await relayed.ask(get={"key": b"a:1"})).get.HasField("record")
        assert relayed.leadership.group == group

        status = await web.cluster(GetStatusRequest(namespace="shop"))
        assert not {"store_bytes", "free_bytes", "activity"} & {
            field.name for field, _ in status.ListFields()
        }
    assert cluster.audited(user="web", namespace="shop", operation="KV/put")
    security = Security(cluster.certificates.tls("reader"), cluster.tokens["web"])
    async with AccessAdmin(cluster.nodes, security=security) as own:
        assert (await own.caller()).user == "web"
    session = Session(await cluster.client("web"))
    drop = await session.ask(change_namespaces={"drop": {"name": "shop"}})
    assert type(error_of(drop)) is PermissionDenied
    assert cluster.audited(user="web", details="drop shop", result="PERMISSION_DENIED")


async def test_the_library_is_denied_at_once_and_follows_a_new_permission(cluster: Cluster) -> None:
    await cluster.add_user("program", "shop")
    options: Any = {"tls": cluster.certificates.tls("reader"), "token": cluster.tokens["program"]}
    async with await kvorum.open(f"kvorum://{','.join(cluster.nodes)}/shop", **options) as shop:
        await shop.put("a:1", 1)
        assert [one.name for one in await shop.namespaces.list()] == ["shop"]
        for name in ("default", "secret"):
            with pytest.raises(PermissionDenied, match=f"in the namespace '{name}'"):
                await shop.namespace(name).put("a:1", 1)
            await cluster.admin.put_role("program", write=["a:"], namespace=name)
            await shop.namespace(name).put("a:1", 1)
        await cluster.admin.put_role("program", namespace="shop")
        for store in (shop, shop.namespace("shop")):
            with pytest.raises(PermissionDenied, match="in the namespace 'shop'"):
                await store.get("a:1")
        with pytest.raises(PermissionDenied, match="in the namespace 'shop'"):
            await anext(shop.watch("a:", since=0))
        assert await shop.namespace("secret").get("a:1") is not None


async def test_a_watch_reports_a_refusal_that_comes_before_its_request(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = grpc.aio._call.StreamStreamCall.write

    async def write_late(call, request) -> None:
        if isinstance(request, watch_pb2.WatchRequest):
            await call.code()
        await write(call, request)

    monkeypatch.setattr(grpc.aio._call.StreamStreamCall, "write", write_late)
    await cluster.add_user("watcher", "shop")
    options: Any = {"tls": cluster.certificates.tls("reader"), "token": cluster.tokens["watcher"]}
    async with await kvorum.open(f"kvorum://{','.join(cluster.nodes)}/shop", **options) as shop:
        await shop.get("a:1")
        await cluster.admin.put_role("watcher", namespace="shop")
        with pytest.raises(PermissionDenied, match="in the namespace 'shop'"):
            await anext(shop.watch("a:", since=0))


async def test_permissions_can_stay_with_the_name_and_changes_are_logged(cluster: Cluster) -> None:
    await cluster.add_user("early", "again")
    client = await cluster.client("early")
    for _ in range(2):
        await cluster.create("again")
        assert (await unary(client, kv_pb2.PutRequest(namespace="again", key=b"a:1"))).revision == 1
        await cluster.change(set={"name": "again", "settings": {"quota_bytes": 1 << 30}})
        await cluster.change(drop={"name": "again", "keep_permissions": True})
    lines = cluster.audited(operation="KV/ChangeNamespaces", namespace="again")
    assert [(line["user"], line["details"], line.get("settings")) for line in lines] == 2 * [
        ("administrator", "create again", {"replicas": 1}),
        ("administrator", "set again", {"quota_bytes": 1 << 30}),
        ("administrator", "drop again", None),
    ]
    [granted] = cluster.audited(details="put_role early")
    assert granted["granted"]["namespaces"] == {"again": {"read": [], "write": ["a:"]}}


async def test_a_revocation_reaches_a_leader_that_gets_no_entries_of_default(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.add_user("fired", "shop")
    address = cluster.holder(cluster.group("shop"))
    node = cluster.nodes[address]
    if node.replica.group.leads:
        await node.replica.transfer_leadership(None)
    client = await cluster.client("fired", address)
    session, watches = Session(client, in_namespace("shop")), Watches(client, in_namespace("shop"))
    assert (await watches.begin(1, key=b"a:9")).HasField("begun")
    monkeypatch.setattr("kvorum._programs.admin.access.APPLY_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr("kvorum_node.namespaces.gate.CATCH_UP_SECONDS", 0.0)

    with monkeypatch.context() as patch:
        isolate(node, DEFAULT_GROUP, patch)
        await eventually(lambda: node.replica.group.raft.leader is None)
        new = await cluster.client("fired", address)
        await unary(new, GetNamespacesRequest(name="shop"))
        tls, token = cluster.certificates.tls("reader"), cluster.tokens["fired"]
        async with await kvorum.open(f"kvorum://{address}/shop", tls=tls, token=token) as shop:
            await shop.put("a:1", 1)
        assert (await session.ask(put={"key": b"a:1"})).HasField("put")

        await cluster.admin.remove_user("fired")
        await eventually(lambda: node.reports.newest_rules_version > node.gate.rules.version)
        assert type(error_of(await session.ask(put={"key": b"a:1"}))) is Unavailable
        change = kv_pb2.Call(put=kv_pb2.PutRequest(key=b"a:9"))
        node.router.dispatch(cluster.group("shop"), [change], lambda _answers: None)
        assert type(await refusal(watches.next())) is Unavailable
    await eventually(lambda: node.gate.is_current)
    assert type(error_of(await session.ask(put={"key": b"a:1"}))) is Unauthenticated


async def test_a_node_that_has_started_first_asks_for_the_rules(cluster: Cluster) -> None:
    node = cluster.nodes[min(cluster.nodes)]
    gate = Gate(node.namespace_map, node.reports, node.replica.authorizer, None, is_secured=True)
    assert not gate.is_current
    await asyncio.gather(gate.wait_until_current(), gate.run())
