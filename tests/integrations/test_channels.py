"""The channel layer follows the specification of Channels, and leaves nothing behind."""

import asyncio
import gc
import re
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from asgiref.testing import ApplicationCommunicator
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.generic.websocket import AsyncWebsocketConsumer, WebsocketConsumer
from channels.layers import get_channel_layer
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

import kvorum
from kvorum import Compacted, InvalidArgument, PermissionDenied
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.channels import KvorumLayer, inboxes, receiver
from kvorum.integrations.channels import layer as layer_module
from kvorum.integrations.channels.queues import Queues
from kvorum.integrations.django import get_store
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.patterns.permissions import prefixes
from tests.integrations import django_site
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually
from tests.support.node.returning import returning_node
from tests.support.node.secured import secured_node
from tests.support.programs import run_program

pytestmark = pytest.mark.slow

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

BACKEND = "kvorum.integrations.channels.KvorumLayer"
MEMORY = {"target": "memory:"}

django_site.configure()


@pytest.fixture(autouse=True)
def frequent_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiver, "SWEEP_SECONDS", 0.01)


@pytest.fixture
def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Stops the clock of the inboxes. The result moves it."""
    now = [time.monotonic()]
    monkeypatch.setattr(inboxes, "monotonic", lambda: now[0])
    return lambda seconds: now.__setitem__(0, now[0] + seconds)


@pytest.fixture
async def layer() -> AsyncIterator[KvorumLayer]:
    with override_settings(CHANNEL_LAYERS={"default": {"BACKEND": BACKEND}}, KVORUM=MEMORY):
        yield get_channel_layer()


def message(number: object) -> dict[str, Any]:
    return {"type": "chat.message", "number": number}


async def numbers(layer: KvorumLayer, channel: str, count: int) -> list[Any]:
    async with asyncio.timeout(DEADLINE_SECONDS):
        return [(await layer.receive(channel))["number"] for _ in range(count)]


async def arrived(layer: KvorumLayer) -> None:
    """Wait until the process has all messages that were sent to it."""
    channel = await layer.new_channel()
    await layer.send(channel, message("end"))
    await numbers(layer, channel, 1)


async def unread(layer: KvorumLayer, channel: str) -> list[Any]:
    await arrived(layer)
    found = []
    while True:
        try:
            async with asyncio.timeout(0):
                found.append((await layer.receive(channel))["number"])
        except TimeoutError:
            return found


def stored(layer: KvorumLayer, kind: str = "") -> list[str]:
    return [entry.key for entry in layer._store().list(layer._layout.root + kind, keys_only=True)]


async def member(layer: KvorumLayer, *groups: str) -> str:
    channel = await layer.new_channel()
    for group in groups:
        await layer.group_add(group, channel)
    return channel


# Channels and groups.


async def test_a_socket_gets_the_messages_of_all_its_groups_and_its_own_in_one_order(layer) -> None:
    sender, channel = KvorumLayer("memory:"), await member(layer, "room", "user")
    for number in range(0, 60, 3):
        await sender.group_send("room", message(number))
        await sender.group_send("user", message(number + 1))
        await sender.send(channel, message(number + 2))
    assert await unread(layer, channel) == list(range(60))


async def test_a_member_gets_exactly_what_was_sent_while_it_was_one(layer) -> None:
    other = KvorumLayer("memory:")
    stays, leaves = await member(layer, "room"), await layer.new_channel()
    for manager in (layer, other):  # A view of another process may change the groups of a socket.
        await other.group_send("room", message(1))
        await manager.group_add("room", leaves)
        await manager.group_add("room", leaves)
        await other.group_send("room", message(2))
        await manager.group_discard("room", leaves)
        await manager.group_discard("room", leaves)
        await other.group_send("room", message(3))
        assert (await unread(layer, stays), await unread(layer, leaves)) == ([1, 2, 3], [2])


async def test_the_last_member_can_leave_while_the_next_one_joins(layer) -> None:
    channel = await member(layer, "room")
    for number in range(30):
        leaving, channel = channel, await layer.new_channel()
        await asyncio.gather(layer.group_discard("room", leaving), layer.group_add("room", channel))
        await arrived(layer)
        await layer.group_send("room", message(number))
        assert await unread(layer, channel) == [number]


async def test_each_member_gets_its_own_copy_of_all_types(layer) -> None:
    channels = [await member(layer, "room") for _ in range(2)]
    sent = {"type": "a", "all": [b"\xff", "é", -(2**63), 0.5, True, None, {1: (2,)}]}
    await layer.group_send("room", sent)
    first, second = [await layer.receive(channel) for channel in channels]
    first["all"].clear()
    assert second["all"] == [b"\xff", "é", -(2**63), 0.5, True, None, {1: [2]}]


async def test_a_group_costs_one_write_for_all_members_and_none_without_members(layer) -> None:
    layers = layer, KvorumLayer("memory:")
    members = [(one, await member(one, "room")) for one in layers for _ in range(20)]
    before = layer._store().revision()
    await layer.group_send("empty", message(0))
    await layer.group_send("room", message(1))
    assert layer._store().revision() == before + 1
    assert [await unread(*one) for one in members] == [[1]] * 40
    assert len(stored(layer)) == 4  # a mailbox and a registration for each process
    assert all(layer._store().ttl(key) for key in stored(layer))


async def test_a_busy_group_needs_no_read_until_its_processes_change(layer, monkeypatch) -> None:
    monkeypatch.setattr("kvorum.integrations.channels.sender.REMEMBER_SECONDS", 3600)
    second, third = KvorumLayer("memory:"), KvorumLayer("memory:")
    first = await member(layer, "room")
    with patch.object(layer._sender, "_keys", wraps=layer._sender._keys) as reads:
        for number in range(3):
            await layer.group_send("room", message(number))
        assert reads.await_count == 1
        leaves = await member(second, "room")
        await layer.group_send("room", message(3))
        await second.group_discard("room", leaves)
        await eventually(lambda: len(stored(layer, "group:")) == 1)
        replaces = await member(third, "room")
        await layer.group_send("room", message(4))
        assert reads.await_count == 3
    assert await unread(layer, first) == [0, 1, 2, 3, 4]
    assert (await unread(second, leaves), await unread(third, replaces)) == ([3], [4])


async def test_large_messages_reach_many_processes_or_raise(layer) -> None:
    layers = [KvorumLayer("memory:") for _ in range(12)]
    members = [(one, await member(one, "room")) for one in layers]
    await layer.group_send("room", message(large := bytes(3_000_000)))
    assert all([await numbers(*one, 1) == [large] for one in members])
    with patch.object(layer_module, "MAX_MESSAGE_BYTES", 100), pytest.raises(MessageTooLarge):
        await layer.group_send("room", message(bytes(100)))


async def test_wrong_names_and_messages_are_refused(layer) -> None:
    channel = await layer.new_channel()
    for call in (
        layer.send("a:b", message(0)),
        layer.receive("a b"),
        layer.group_add("a:b", channel),
        layer.group_discard("room", "a:b"),
        layer.group_send("a!b", message(0)),
        layer.send(channel, message(object())),
    ):
        with pytest.raises(TypeError):
            await call
    with pytest.raises(AssertionError, match="belongs to another process"):
        await KvorumLayer("memory:").receive(channel)


async def test_prefixes_separate_layers_and_flush_empties_only_its_own(layer) -> None:
    same, separate = KvorumLayer("memory:"), KvorumLayer("memory:", prefix="a:{b}")
    members = [(one, await member(one, "room")) for one in (layer, same, separate)]
    await layer.group_send("room", message(1))
    await layer.send("jobs", message(1))
    await separate.group_send("room", message(2))
    await layer.flush()
    assert stored(layer) == []
    await member(same, "room")
    await layer.group_send("room", message(3))
    assert [await unread(*one) for one in members] == [[], [], [2]]


# Capacity and expiry.


async def test_a_slow_socket_keeps_its_capacity_and_delays_no_other() -> None:
    layer = KvorumLayer("memory:", capacity=3, channel_capacity={re.compile("^big"): 5})
    slow, fast = await member(layer, "room"), await member(layer, "room")
    await layer.group_add("room", big := await layer.new_channel("big"))
    for number in range(10):
        await layer.group_send("room", message(number))
        assert await numbers(layer, fast, 1) == [number]
    assert (await unread(layer, slow), await unread(layer, big)) == ([0, 1, 2], [0, 1, 2, 3, 4])


async def test_a_waiting_socket_gets_a_whole_burst_but_no_more_afterwards(advance) -> None:
    layer = KvorumLayer("memory:", capacity=3)
    channel = await member(layer, "room")
    waiting = asyncio.create_task(layer.receive(channel))
    await asyncio.sleep(0)
    await asyncio.gather(*(layer.group_send("room", message(number)) for number in range(20)))
    await arrived(layer)
    advance(inboxes.BURST_SECONDS)
    await layer.group_send("room", message(20))
    assert sorted([(await waiting)["number"], *await unread(layer, channel)]) == list(range(20))


async def test_messages_and_memberships_expire(advance) -> None:
    layer = KvorumLayer("memory:", expiry=10, group_expiry=100)
    old, renewed = await member(layer, "room"), await member(layer, "room")
    for number in range(2):
        await layer.group_send("room", message(number))
        await arrived(layer)
        advance(6)
    assert await unread(layer, old) == [1]
    await layer.group_add("room", renewed)
    await arrived(layer)
    advance(90)
    await layer.group_send("room", message(2))
    assert (await unread(layer, old), await unread(layer, renewed)) == ([], [2])


async def test_a_process_registers_its_groups_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiver, "RENEWAL_SECONDS", 0)
    layer = KvorumLayer("memory:")
    channel = await member(layer, "room")
    [key] = stored(layer, "group:")
    layer._store().delete(key)  # as after a long outage
    await eventually(lambda: stored(layer, "group:"))
    await layer.group_send("room", message(1))
    assert await unread(layer, channel) == [1]


# Named channels.


async def test_each_message_of_a_named_channel_has_one_reader(layer) -> None:
    got: list[int] = []

    async def work(worker: KvorumLayer) -> None:
        while True:
            got.append((await worker.receive("jobs"))["number"])

    workers = [asyncio.create_task(work(KvorumLayer("memory:"))) for _ in range(3)]
    for number in range(30):
        await layer.send("jobs", message(number))
    await eventually(lambda: len(got) >= 30)
    for worker in workers:
        await cancel(worker)
    assert (sorted(got), stored(layer)) == (list(range(30)), [])


async def test_a_named_channel_has_an_order_a_capacity_and_groups() -> None:
    layer = KvorumLayer("memory:", channel_capacity={"jo*": 2})
    await layer.group_add("room", "jobs")
    await layer.send("jobs", message(1))
    for number in (2, 3):
        await layer.group_send("room", message(number))
    with pytest.raises(ChannelFull):
        await layer.send("jobs", message(4))
    assert all(layer._store().ttl(key) for key in stored(layer))
    assert await numbers(layer, "jobs", 2) == [1, 2]
    await layer.group_discard("room", "jobs")
    assert stored(layer) == []


async def test_a_reader_that_is_cancelled_while_it_takes_a_message_gets_it_later(layer) -> None:
    loop, take = asyncio.get_running_loop(), Queues.take

    async def take_and_cancel(*arguments: Any, **options: Any) -> bytes | None:
        loop.call_soon_threadsafe(reading.cancel)
        return await take(*arguments, **options)

    await layer.send("jobs", message(1))
    with patch.object(Queues, "take", take_and_cancel):
        reading = asyncio.create_task(layer.receive("jobs"))
        await asyncio.wait([reading])
    assert reading.cancelled()
    assert await numbers(layer, "jobs", 1) == [1]


# Consumers.


class Chat(AsyncWebsocketConsumer):
    groups = ("room",)

    async def chat_message(self, event: dict[str, Any]) -> None:
        await self.send(str(1 // event["number"]))


class BlockingChat(WebsocketConsumer):
    groups = ("room",)

    def chat_message(self, event: dict[str, Any]) -> None:
        self.send(str(1 // event["number"]))


@pytest.mark.parametrize("consumer", [Chat, BlockingChat])
@pytest.mark.parametrize("crashes", [False, True])
async def test_a_closed_socket_leaves_nothing_behind(
    layer, advance, consumer: Any, crashes: bool
) -> None:
    socket = ApplicationCommunicator(consumer.as_asgi(), {"type": "websocket"})
    await socket.send_input({"type": "websocket.connect"})
    assert (await socket.receive_output(DEADLINE_SECONDS))["type"] == "websocket.accept"
    await asyncio.to_thread(async_to_sync(layer.group_send), "room", message(1))
    assert (await socket.receive_output(DEADLINE_SECONDS))["text"] == "1"
    if crashes:
        await layer.group_send("room", message(0))
        with pytest.raises(ZeroDivisionError):
            await socket.wait(DEADLINE_SECONDS)
    else:
        await socket.send_input({"type": "websocket.disconnect", "code": 1000})
        await socket.wait(DEADLINE_SECONDS)
    await eventually(lambda: not stored(layer, "group:"))
    advance(layer.expiry)
    await eventually(lambda: not layer._receiver.inboxes._inboxes)


async def test_a_socket_with_a_long_handler_stays_in_its_groups(layer, advance) -> None:
    channel = await member(layer, "room")
    await layer.group_send("room", message(1))
    assert await numbers(layer, channel, 1) == [1]
    advance(3600)
    layer._receiver.inboxes.sweep()
    await layer.group_send("room", message(2))
    assert await unread(layer, channel) == [2]


def test_each_call_can_have_its_own_event_loop() -> None:
    layer = KvorumLayer("memory:")
    channel = async_to_sync(layer.new_channel)()
    async_to_sync(layer.group_add)("room", channel)
    for number in range(2):
        async_to_sync(arrived)(layer)
        layer._receiver.inboxes.sweep()
        async_to_sync(layer.group_send)("room", message(number))
        assert async_to_sync(numbers)(layer, channel, 1) == [number]


async def test_the_watch_ends_with_the_last_reference_to_its_layer() -> None:
    layer = KvorumLayer("memory:")
    await layer.new_channel()
    running = layer._receiver
    del layer
    await eventually(lambda: gc.collect() >= 0 and running.has_ended, pause_seconds=0.1)


# Stores.


def test_options_come_from_the_project_or_are_refused_with_advice() -> None:
    with pytest.raises(ImproperlyConfigured, match="needs a store"):
        KvorumLayer()
    with pytest.raises(ImproperlyConfigured, match='write "target"'):
        KvorumLayer(hosts=["redis://cache"])
    with pytest.raises(InvalidArgument, match="capacity"):
        KvorumLayer("memory:", capacity=0)
    with override_settings(KVORUM={"target": "kvorum://127.0.0.1:1", "timeout": 3}):
        assert KvorumLayer()._store() is KvorumLayer("127.0.0.1:1")._store() is get_store()


def test_forked_processes_reach_each_other_through_a_directory(tmp_path: Path) -> None:
    program = """
from asgiref.sync import async_to_sync as blocking
from kvorum.integrations.channels import KvorumLayer

def join():
    channel = blocking(layer.new_channel)()
    blocking(layer.group_add)("room", channel)
    return channel

def in_child():
    own = join()
    blocking(layer.group_send)("room", {"type": "hello"})
    return blocking(layer.receive)(own)["type"], own.split("!")[0] == channel.split("!")[0]

layer = KvorumLayer(target)
channel = join()
forked(in_child)
print(blocking(layer.receive)(channel)["type"])
"""
    assert run_program(program, tmp_path / "data") == ["child ('hello', False)", "hello"]


async def test_a_role_can_use_the_layer_in_a_partitioned_namespace(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
    ):
        tls = node.certificates.tls()
        async with kvorum.open(node.address, tls=tls, token=node.tokens["administrator"]) as kv:
            await kv.namespaces.create("site", partitions=4)
            await kv.namespaces.create("cache", quota=1 << 24, evict=True)
        await admin.put_role("writer", write=prefixes("channels"), namespace="site")
        options = {"tls": tls, "token": node.tokens["writer"], "timeout": DEADLINE_SECONDS}
        try:
            layers = [KvorumLayer(node.address, namespace="site", **options) for _ in range(4)]
            members = [(one, await member(one, "room")) for one in layers]
            await layers[0].group_add("room", "jobs")
            await layers[0].group_send("room", message(1))
            assert [await numbers(*one, 1) for one in [*members, (layers[1], "jobs")]] == [[1]] * 5
            await layers[0].flush()
            with pytest.raises(PermissionDenied):
                await KvorumLayer(
                    node.address, namespace="site", prefix="b", **options
                ).new_channel()
            options["token"] = node.tokens["administrator"]
            with pytest.raises(InvalidArgument, match="evicts"):
                await KvorumLayer(node.address, namespace="cache", **options).new_channel()
        finally:
            await asyncio.to_thread(close_shared_stores)


async def test_in_a_long_outage_a_sender_gets_an_error_at_once() -> None:
    [port] = free_ports(1)
    layer = KvorumLayer(f"kvorum://127.0.0.1:{port}", timeout=0.2)
    with pytest.raises(STORE_IS_AWAY):
        await layer.group_send("room", message(1))
    with patch.object(layer._sender, "group_send") as sending, pytest.raises(STORE_IS_AWAY):
        await layer.group_send("room", message(2))
    sending.assert_not_called()


async def test_a_process_that_has_missed_messages_ends_its_sockets(tmp_path: Path) -> None:
    async with returning_node(tmp_path) as node:
        try:
            layer = KvorumLayer(node.address, timeout=DEADLINE_SECONDS)
            channel = await member(layer, "room")
            await arrived(layer)
            await node.link.cut()
            async with kvorum.open(node._direct, timeout=DEADLINE_SECONDS) as kv:
                remote = KvorumLayer(node._direct, timeout=DEADLINE_SECONDS)
                await remote.group_discard("room", channel)
                await kv.put("later", 1)
                await kv.compact(await kv.put("later", 2))
            node.link.heal()
            with pytest.raises(Compacted):
                await numbers(layer, channel, 1)
            channel = await member(layer, "room")
            await remote.group_send("room", message(1))
            assert await numbers(layer, channel, 1) == [1]
        finally:
            await asyncio.to_thread(close_shared_stores)


@pytest.mark.cluster
async def test_all_sockets_get_each_message_once_and_in_one_order_through_a_failover(
    three_nodes: LocalCluster,
) -> None:
    layers = [KvorumLayer(three_nodes.target, timeout=60, capacity=1000) for _ in range(3)]
    members = [(one, await member(one, "room")) for one in layers for _ in range(2)]
    leader = await three_nodes.leader()

    async def send(name: str, sender: KvorumLayer) -> None:
        for number in range(60):
            if (name, number) == ("a", 30):
                asyncio.get_running_loop().call_later(0.003, three_nodes.kill, leader)
            await sender.group_send("room", message([name, number]))

    await asyncio.gather(*map(send, "abc", layers, strict=True))
    first, *others = [await unread(*one) for one in members]
    assert others == [first] * 5
    for name in "abc":
        assert [number for sender, number in first if sender == name] == list(range(60))
