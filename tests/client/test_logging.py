"""What the client library logs, and what it never logs."""

import asyncio
import logging
import subprocess
import sys

import pytest

import kvorum
from kvorum import KV, DeadlineExceeded, NoNodeReachable, Overloaded
from kvorum._transport.cluster import retries
from kvorum.errors import ClientForgotten
from tests.support.client.fake_server import Nodes, first, silent, target_of
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow

SECRETS = ("a-key", "a-value", "some-metadata")


@pytest.fixture(autouse=True)
def everything(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "kvorum")


def lines(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    records = [one for one in caplog.records if one.name == "kvorum.client"]
    return [one.getMessage() for one in records if one.levelno == level]


async def test_who_leads(nodes: Nodes, kv: KV, caplog: pytest.LogCaptureFixture) -> None:
    n1, n2, _ = nodes
    await kv.put("a", 1)
    for node in nodes:
        node.follow(n2, term=2)
    await eventually(lambda: n1.open_streams == 0)
    await kv.put("a", 1)
    assert lines(caplog, logging.INFO) == [
        f"calls go to {n1.address}: n1 ({n1.address}) leads term 1",
        f"calls go to {n2.address}: n2 ({n2.address}) leads term 2",
    ]
    assert lines(caplog, logging.WARNING) == []


async def test_a_lost_connection_once(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    n1, _, _ = nodes
    async with kvorum.open(target_of(n1)) as kv:
        await kv.put("a", 1)
        n1.break_streams()
        await kv.put("a", 1)
        await n1.stop()
        await eventually(lambda: len(lines(caplog, logging.WARNING)) >= 2)
        with pytest.raises(NoNodeReachable):
            await kv.put("a", 1, timeout=0.5)
    broken, stopped, refused = lines(caplog, logging.WARNING)
    assert broken == f"lost the connection to {n1.address} (scripted to break)"
    assert stopped.startswith(f"lost the connection to {n1.address} (")
    assert refused.startswith(f"cannot reach {n1.address} (")


async def test_delayed_retries_are_logged_once(
    nodes: Nodes, kv: KV, caplog: pytest.LogCaptureFixture
) -> None:
    nodes[0].script = lambda _: Overloaded("busy")
    count = 3 * retries.MAX_TOKENS
    calls = asyncio.gather(*(kv.get(f"k{i}", timeout=600) for i in range(count)))
    await eventually(lambda: len(nodes[0].calls) > count + retries.MAX_TOKENS + 1)
    with pytest.raises(DeadlineExceeded):
        await kv.get("k", timeout=0.05)
    calls.cancel()
    await asyncio.wait([calls])
    assert isinstance(calls.exception(), asyncio.CancelledError)
    [held_back] = lines(caplog, logging.WARNING)
    assert held_back.startswith("the cluster refuses calls (busy): this client sends at most 10 ")
    [given_up] = lines(caplog, logging.DEBUG)
    assert given_up.startswith("gave up a get: ")


async def test_a_forgotten_client(nodes: Nodes, kv: KV, caplog: pytest.LogCaptureFixture) -> None:
    nodes[0].script = first(lambda _: ClientForgotten("unknown client"))
    await kv.put("a", 1)
    assert lines(caplog, logging.WARNING) == [
        "the cluster has forgotten this client, which registers again"
    ]


async def test_no_key_and_no_value(nodes: Nodes, kv: KV, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    n1, _, _ = nodes
    await kv.put("a-key", "a-value", metadata=b"some-metadata")
    n1.script = lambda call: kvorum.UniqueViolation("a-value is taken by a-key")
    with pytest.raises(kvorum.UniqueViolation):
        await kv.put("a-key", "a-value")
    n1.script = first(lambda _: Overloaded("busy"), then=silent)
    with pytest.raises(DeadlineExceeded):
        await kv.put("a-key", "a-value", metadata=b"some-metadata", timeout=0.2)
    n1.break_streams()
    await eventually(lambda: lines(caplog, logging.WARNING))
    assert [one for one in SECRETS if one in caplog.text] == []


def test_nothing_is_printed_without_a_logging_configuration() -> None:
    code = (
        "import kvorum\n"
        "kv = kvorum.open_sync('kvorum://127.0.0.1:1', timeout=0.2)\n"
        "try: kv.get('a')\n"
        "except kvorum.NoNodeReachable: print('not reachable')\n"
        "kv.close()\n"
    )
    ran = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False
    )
    assert (ran.stdout, ran.stderr) == ("not reachable\n", "")


@pytest.mark.parametrize("is_grpc", [True, False])
@pytest.mark.parametrize(
    ("error", "is_harmless"),
    [
        (RuntimeError("Event loop is closed"), True),
        (RuntimeError("another cause"), False),
    ],
)
def test_only_the_spurious_errors_of_grpc_are_not_logged(
    caplog: pytest.LogCaptureFixture, is_grpc: bool, error: Exception, is_harmless: bool
) -> None:
    """Before a fork, another thread can cancel the callback while it runs, which hides its name."""

    async def wake(kv: KV) -> None:
        def callback() -> None:
            handle.cancel()
            raise error.with_traceback(None)

        if is_grpc:
            name = "grpc._cython.cygrpc.PollerCompletionQueue._handle_events"
            callback.__code__ = callback.__code__.replace(co_name=name)
        handle = asyncio.get_running_loop().call_soon(callback)
        await asyncio.sleep(0)

    with kvorum.open_sync("memory:") as store:
        store.run(wake)
    assert (type(error).__name__ in caplog.text) is not (is_grpc and is_harmless)
