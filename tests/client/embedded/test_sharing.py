"""Several stores on one directory, in one process. test_sharing_processes.py has real processes."""

import asyncio
import errno
import socket
import stat
import sys
import threading
from pathlib import Path

import pytest

import kvorum
from kvorum._base.platform import system
from kvorum._transport.embedded.backend import EmbeddedBackend
from kvorum_node.group import housekeeping
from kvorum_node.services.guests import GuestServer
from kvorum_node.sharing.owner import Owner
from kvorum_node.storage.rocks import garbage
from kvorum_node.storage.sharing_folder import guests_history_seconds
from tests.support.client.backends import backend_of
from tests.support.eventually import DEADLINE_SECONDS, eventually

pytestmark = pytest.mark.slow


def sockets(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.rglob("*") if path.is_socket())


async def test_guests_continue_when_owners_close(tmp_path: Path) -> None:
    """Each write is applied and reported once, also those of a guest that becomes the owner."""
    owner, second, third = [await kvorum.open(tmp_path, timeout=DEADLINE_SECONDS) for _ in range(3)]
    sums: list[int] = []
    writing = {second, third}

    async def write(kv: kvorum.KV) -> None:
        while kv in writing:
            sums.append(int(await kv.add("n")))

    async def progress() -> None:
        goal = len(sums) + 30
        await eventually(lambda: len(sums) >= goal)

    async with third, third.watch(key="n") as watch:
        writers = {kv: asyncio.gather(*(write(kv) for _ in range(5))) for kv in writing}
        await progress()
        await owner.close()
        await progress()
        writing.remove(second)
        await writers[second]
        await second.close()
        await progress()
        writing.clear()
        await writers[third]
        seen = [(await anext(watch)).entry for _ in sums]
        assert [entry.value for entry in seen if entry] == sorted(sums)
        assert sorted(sums) == list(range(1, len(sums) + 1))
    assert sockets(tmp_path) == []


async def test_an_owner_runs_grpc_only_while_it_has_guests(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path) as owner:
        assert isinstance(backend_of(owner), EmbeddedBackend)
        assert sockets(tmp_path) == ["owner"]
        async with kvorum.open(tmp_path) as guest:
            await guest.put("large", bytes(3 << 20), type="bytes")
            assert sockets(tmp_path) == ["grpc", "owner"]
        await eventually(lambda: sockets(tmp_path) == ["owner"])
        assert await owner.exists("large")


@pytest.mark.parametrize(("first", "second"), [(True, False), (False, True)])
async def test_exclusive_use(tmp_path: Path, first: bool, second: bool) -> None:
    async with kvorum.open(tmp_path, exclusive=first):
        with pytest.raises(kvorum.DataDirectoryInUse):
            await kvorum.open(tmp_path, exclusive=second)
    async with kvorum.open(tmp_path, exclusive=second) as kv:
        await kv.put("a", 1)


@pytest.mark.parametrize(
    ("name", "is_linux"), [("d" * 200, True), ("d" * 200, False), ("a%41 ?#,ü", True)]
)
async def test_a_path_that_is_no_socket_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, is_linux: bool
) -> None:
    monkeypatch.setattr(system, "IS_LINUX", is_linux)
    monkeypatch.chdir(tmp_path)
    owner, guest = await kvorum.open(Path(name)), await kvorum.open(Path(name))
    monkeypatch.chdir("/")
    async with owner, guest:
        assert await guest.add("n") == 1
        assert sockets(tmp_path / name) == ["grpc", "owner"]
        await owner.close()
        assert await guest.add("n") == 2
    assert sockets(tmp_path) == []


async def test_a_file_system_without_sockets_has_one_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(socket.socket, "bind", refuse)
    async with kvorum.open(tmp_path) as kv:
        with pytest.raises(kvorum.DataDirectoryInUse):
            await kvorum.open(tmp_path)
        assert await kv.add("n") == 1


@pytest.mark.parametrize(
    ("directory", "before", "after"),
    [(0o755, 0o777, 0o700), (0o775, 0o775, 0o770), (0o777, 0o755, 0o700), (0o1777, 0o777, 0o700)],
)
async def test_only_users_who_can_write_reach_the_sockets(
    tmp_path: Path, directory: int, before: int, after: int
) -> None:
    """`before` stands for the umask."""
    await (await kvorum.open(tmp_path)).close()
    tmp_path.chmod(directory)  # noqa: ASYNC240 - fast
    (tmp_path / "sharing").chmod(before)
    async with kvorum.open(tmp_path):
        assert stat.S_IMODE((tmp_path / "sharing").stat().st_mode) == after


async def test_the_longest_history_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "MIN_COMPACTION_SECONDS", 0.01)
    async with kvorum.open(tmp_path, history=1) as owner:
        async with kvorum.open(tmp_path, history=500):
            assert guests_history_seconds(tmp_path) == 500
            first = await owner.put("a", 1)
            await owner.put("a", 2)
            async with owner.watch(key="clock") as watch:
                await owner.put("clock", 0, ttl=1.3)
                await anext(watch), await anext(watch)  # it has expired
            assert await owner.get("a", revision=first) is not None
        with pytest.raises(kvorum.Compacted):  # noqa: PT012 - it takes some time
            async with asyncio.timeout(DEADLINE_SECONDS):
                while await owner.get("a", revision=first):  # noqa: ASYNC110 - has no event
                    await asyncio.sleep(0.01)


@pytest.mark.parametrize("has_guest", [False, True])
async def test_an_owner_leaves_little_to_apply_after_a_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_guest: bool
) -> None:
    monkeypatch.setattr(garbage, "REPLAY_SECONDS", 0.0)
    async with kvorum.open(tmp_path) as owner, kvorum.open(tmp_path) if has_guest else owner as kv:
        for number in range(3):  # The first flush is that of the clock.
            before = set((tmp_path / "state").glob("*.sst"))
            await kv.put("a", number)
            await eventually(lambda old=before: set((tmp_path / "state").glob("*.sst")) - old)


@pytest.mark.parametrize("is_heir", [False, True])
async def test_the_event_loop_of_the_owner_can_use_a_blocking_store(
    tmp_path: Path, is_heir: bool
) -> None:
    """As slowapi does in a program with FastAPI. The process must not wait for itself."""
    first = await kvorum.open(tmp_path)
    async with first, kvorum.open(tmp_path) if is_heir else first as owner:
        if is_heir:
            await first.close()
        await owner.put("a", 1)
        async with owner.watch(key="a") as watch:
            with kvorum.open_sync(tmp_path) as blocking:
                assert blocking.add("a") == 2
            assert (await anext(watch)).entry == await owner.get("a")


def test_a_function_in_the_thread_of_the_owner_cannot_wait_for_it(tmp_path: Path) -> None:
    async def write(_: kvorum.KV) -> None:
        guest.put("a", 1)

    with kvorum.open_sync(tmp_path) as owner, kvorum.open_sync(tmp_path) as guest:
        with pytest.raises(kvorum.InvalidArgument, match="would wait for itself"):
            owner.run(write)
        with kvorum.open_sync(tmp_path / "other") as other:
            other.run(write)


async def test_a_cancelled_opening_releases_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread of the node has opened the store, but the program has not noticed it yet."""
    listen, is_listening = Owner._listen, threading.Event()
    monkeypatch.setattr(Owner, "_listen", lambda *given: (listen(*given), is_listening.set()))
    opening = asyncio.ensure_future(kvorum.open(tmp_path))
    while not is_listening.wait(0.01):  # noqa: ASYNC110 - blocks on purpose
        await asyncio.sleep(0)
    opening.cancel()
    await asyncio.wait([opening])
    assert opening.cancelled()
    await (await kvorum.open(tmp_path, exclusive=True)).close()


@pytest.mark.parametrize("python", ["missing/python", "python"])
def test_a_process_that_cannot_start_a_helper_becomes_the_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, python: str
) -> None:
    (tmp_path / "python").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "python").chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / python))
    data = tmp_path / "data"
    with (
        kvorum.open_sync(data, helper=True) as first,
        kvorum.open_sync(data, helper=True) as second,
    ):
        assert isinstance(backend_of(first), EmbeddedBackend)
        assert second.add("n") == 1
        first.close()
        assert second.add("n") == 2
    assert caplog.text.count("cannot use a helper process") == 2


def test_a_variable_replaces_the_argument_helper(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVORUM_HELPER", "0")
    with kvorum.open_sync(tmp_path, helper=True) as kv:
        assert isinstance(backend_of(kv), EmbeddedBackend)
    with pytest.raises(kvorum.InvalidArgument, match="exclusive store has no helper"):
        kvorum.open(tmp_path, helper=True, exclusive=True)
    monkeypatch.setenv("KVORUM_HELPER", "no")
    with pytest.raises(kvorum.InvalidArgument, match="KVORUM_HELPER must be 1 or 0"):
        kvorum.open(tmp_path)


async def test_a_guest_says_why_the_owner_cannot_serve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(*_: object) -> None:
        raise ImportError("gRPC is damaged")

    monkeypatch.setattr(GuestServer, "start", fail)
    async with kvorum.open(tmp_path), kvorum.open(tmp_path) as guest:
        await eventually(lambda: "cannot use" in caplog.text)
        with pytest.raises(kvorum.DeadlineExceeded, match=r"start its server.*gRPC is damaged"):
            await guest.get("a", timeout=0.05)
        monkeypatch.undo()
        assert await guest.add("n") == 1


async def test_a_guest_says_why_it_cannot_replace_the_owner(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    owner, guest = await kvorum.open(directory), await kvorum.open(directory)
    async with guest:
        await guest.put("a", 1)
        await owner.close()
        directory.rename(tmp_path / "moved")
        with pytest.raises(kvorum.StorageError, match="was deleted, moved or replaced"):
            await guest.get("a")
        assert not directory.exists()
        (tmp_path / "moved").rename(directory)
        assert await guest.exists("a")
