"""The private parts of grpcio that kvorum uses: they exist, and their lack does no silent harm.

If one of the first tests fails after an update of grpcio, adapt `kvorum/_base/platform`.
"""

import asyncio
import sys
from pathlib import Path

import grpc
import pytest
from grpc._cython import cygrpc

from kvorum._base.platform import forks, grpc_stream, grpc_version
from kvorum._base.platform.grpc_stream import BlockingChannel, BlockingStream, Unsupported
from tests.support.client.fake_server import Nodes, target_of
from tests.support.programs import run_program
from tests.support.sources import ROOT

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists threads")


def blocking_stream() -> BlockingStream:
    shared = BlockingChannel(grpc.insecure_channel("unix:/nonexistent"))
    shared.streams = 1
    return BlockingStream(shared, "/a/b", (), shared.close)


async def run(program: str, nodes: Nodes) -> list[str]:
    return await asyncio.to_thread(run_program, program, target_of(nodes[0]))


def test_the_advised_version_is_the_tested_one() -> None:
    assert f"\ngrpcio=={grpc_version.KNOWN_VERSION}." in (ROOT / "constraints.txt").read_text()


@pytest.mark.parametrize(
    "name", ["_server.server", "_channel.insecure_channel", "_channel.secure_channel"]
)
def test_the_originals_of_traced_functions_exist(name: str) -> None:
    module, function = name.split(".")
    assert getattr(sys.modules[f"grpc.aio.{module}"], function) is getattr(grpc.aio, function)


def test_a_blocking_stream_finds_all_its_names() -> None:
    stream = blocking_stream()
    assert stream.exchange(b"") is None
    stream.close()


@on_linux
def test_the_names_of_the_threads_exist() -> None:
    """Some of these threads run only for a moment."""
    library = Path(cygrpc.__file__).read_bytes()
    # The compiler can split a short text into the operands of instructions.
    assert [name for name in forks._THREADS if name[:8].encode() not in library] == []


@on_linux
@pytest.mark.slow
async def test_the_poller_is_adapted_and_all_threads_are_known(nodes: Nodes) -> None:
    program = """
import kvorum
from kvorum._base.platform import forks, poller

used = set()
for name in ("_create_sockets", "_create_thread"):
    def record(*arguments, name=name, real=getattr(poller, name), **options):
        used.add(name)
        return real(*arguments, **options)
    setattr(poller, name, record)
poller.loops_watch_sockets = lambda: False  # as on Windows, which also needs the thread

with kvorum.open_sync(target) as kv:
    kv.get("a")
    print(sorted(used), forks._has_poller())
    # A new thread has the name of its creator for a moment.
    print(forks._wait_until(lambda: set(forks._native_threads().values()) <= forks._THREADS, 30))
"""
    assert await run(program, nodes) == ["['_create_sockets', '_create_thread'] True", "True"]


# A later version lacks a name.


@pytest.mark.parametrize(
    "name", ["IntegratedCall", "BatchOperationEvent", "SendMessageOperation", "ConnectivityState"]
)
def test_a_blocking_stream_fails_before_it_sends(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """test_blocking_sessions.py shows that the calls then go through the event loop."""
    monkeypatch.setattr(grpc_stream, "_cygrpc", type("cygrpc", (), vars(cygrpc) | {name: None}))
    monkeypatch.delattr(grpc_stream._cygrpc, name)
    with pytest.raises(Unsupported, match=name):
        blocking_stream()


NO_POLLER = "del grpc._cython.cygrpc.PollerCompletionQueue"
NO_ORIGINAL = "import grpc.aio; del grpc.aio._channel.insecure_channel"
REFUSED = """
import kvorum
try:
    kvorum.open_sync(target).get("a")
except kvorum.KvorumError as error:
    print(error)
"""


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize(
    ("feature", "beginning"),
    [
        (
            "gevent",
            "import gevent.monkey; gevent.monkey.patch_all(); import grpc\n" + NO_POLLER,
        ),
        (
            "a library that traces gRPC",
            NO_ORIGINAL + "\ngrpc.aio.insecure_channel = lambda *_, **__: None",
        ),
    ],
    ids=["gevent", "tracing"],
)
async def test_an_error_names_the_version_to_install(
    nodes: Nodes, feature: str, beginning: str, host: str
) -> None:
    [line] = await run(
        f"{beginning}\ntarget = target.replace('127.0.0.1', {host!r}){REFUSED}", nodes
    )
    assert f"kvorum cannot support {feature}: " in line
    assert f"pip install 'grpcio=={grpc_version.KNOWN_VERSION}.*'" in line


@on_linux
@pytest.mark.slow
async def test_a_fork_waits_for_threads_with_unknown_names(nodes: Nodes) -> None:
    """If another library has started a native thread too, the child gets an error."""
    program = """
import _thread, kvorum
from kvorum._base.platform import forks

forks._THREADS, forks.POLLER, forks._UNNAMED_SECONDS = frozenset({"old"}), "old", 0
os.register_at_fork(before=lambda: print(len(forks._native_threads()), flush=True))
kv = kvorum.open_sync(target, timeout=30)
kv.get("a")
forked(lambda: kv.get("b").value)
kv.get("a")
forks._process.connect_seconds = forks._ENDING_SECONDS = 0
_thread.start_new_thread(time.sleep, (100,))
forked(lambda: kv.get("b").value)
"""
    threads, child, _, refused = await run(program, nodes)
    assert (threads, child) == ("0", "child value of b")
    assert refused.startswith("child Closed")
    assert "pip install 'grpcio==" in refused
