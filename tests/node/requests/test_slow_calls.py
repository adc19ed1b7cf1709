"""A node logs slow calls and stalls, at a limited rate and without complete keys."""

import asyncio
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

import kvorum
from kvorum_node.access.authorizer import client_name
from kvorum_node.observability import slow_log
from kvorum_node.requests import reads, writes
from kvorum_node.requests.subjects import Subject
from kvorum_node.services.authentication import Authenticator, current_caller
from kvorum_node.stats import Slowest
from tests.support.eventually import cancel, eventually
from tests.support.node.secured import secured_node


@pytest.fixture(autouse=True)
def _every_call_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "SLOW_SECONDS", 0)
    monkeypatch.setattr(writes, "SLOW_SECONDS", 0)
    monkeypatch.setattr(slow_log, "CHECK_SECONDS", 0.001)


@pytest.mark.parametrize(
    ("key", "prefix"),
    [
        (b"session:secret:data", b"session:*"),
        (b"rate_limit:login:secret", b"rate_limit:login:*"),
        (b"cache:secret", b"cache:*"),
        (b"/registry/pods/secret", b"/registry/*"),
        (b"django::1:price:secret", b"django::1:price:*"),
        (b"django:shop:2:throttle_user_secret", b"django:shop:2:throttle_*"),
        (b"pages::1:views.decorators.cache.secret", b"pages::1:views.*"),
        (b"django::1:secret", b"django::1:*"),
        (b"user:secret:1:data:", b"user:*"),
        (b"secret", b"*"),
        (b"ann@example.org:profile", b"*"),
        (b"k3j5h2g7f9d8s1a0q4w6e8r2:data", b"*"),
        (b"a\n\x1b\xff:1", b"*"),
    ],
)
def test_a_prefix_is_only_a_name(key: bytes, prefix: bytes) -> None:
    assert Subject("get", key).prefix == prefix


@pytest.mark.slow
async def test_a_line_has_the_operation_the_prefix_and_the_client(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def logged(what: str) -> None:
        line = rf"slow call: [\d.]+ s for {re.escape(what)} in default from [\d.]+:\d+ \(writer\)"
        await eventually(lambda: re.search(line, caplog.text))
        assert "secret" not in caplog.text
        caplog.clear()

    monkeypatch.setattr(slow_log, "PAUSE_SECONDS", 0)
    async with secured_node(tmp_path) as node, node.store("writer") as kv:
        while "for delete" not in caplog.text:  # The registration of the client can be slower.
            await kv.delete("a:secret")
        while "for list" not in caplog.text:
            await kv.list(prefix="a:secret")
        await asyncio.sleep(2 * slow_log.CHECK_SECONDS)  # The next check runs before this ends.
        for value in ("secret", "secret" * 10_000):
            await kv.put("a:secret", value)
            await logged("put 'a:*'")
        await kv.get("a:secret")
        await logged("get 'a:*'")


async def test_a_stall_is_logged_and_a_pause_ends_with_its_worst_call(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, calls = 0.0, Slowest()
    monkeypatch.setattr(slow_log, "clock", lambda: now)
    monkeypatch.setattr(slow_log, "thread_time", lambda: 0)
    task = asyncio.create_task(slow_log.log_slowness("n1", calls))
    for seconds in (1, 3, 2):
        if calls.add(seconds):
            calls.details = f"call {seconds}"
        await asyncio.sleep(0)
        await asyncio.sleep(5 * slow_log.CHECK_SECONDS)
    now += slow_log.PAUSE_SECONDS
    await eventually(lambda: not calls.count)
    await cancel(task)
    assert caplog.messages == [
        "slow call: 1.00 s for call 1",
        "slow event loop: it stalled for 10.00 s, and used 0.00 s of CPU time",
        "slow call: 3.00 s for call 3; the worst of 2",
    ]


async def test_an_embedded_store_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async with kvorum.open("memory:") as kv:
        await asyncio.gather(kv.put("a", 1), kv.put("b", 2), kv.get("a"))
        await asyncio.sleep(5 * slow_log.CHECK_SECONDS)
    assert "slow" not in caplog.text


async def test_the_client_is_known_after_its_rpc_has_ended() -> None:
    """With a new grpcio, asking the context of such an RPC ends the process with SIGSEGV."""
    context = Mock(
        peer=lambda: "ipv6:%5B::1%5D:41234", invocation_metadata=tuple, auth_context=dict
    )
    authenticator = Authenticator(
        Mock(),
        Mock(),
        has_tls=True,
        requires_node_certificates=False,
        relayed={},
        inbound=Mock(refusal=""),
    )
    await authenticator.admit("/kvorumpb.v1.KV/Put", context)
    del context.peer, context.auth_context
    assert current_caller().credentials == ("", None)
    assert client_name(current_caller()) == "[::1]:41234"
