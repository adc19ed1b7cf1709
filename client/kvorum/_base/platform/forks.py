"""Keeps gRPC usable in a forked process, and quiet when a process exits.

A child has none of gRPC's threads, but shares the file descriptors that they poll. If gRPC runs
during a fork and the child uses it, both processes can hang. gRPC ends its threads when its last
channel and its last stream are freed. Therefore:

    before the fork   Each store that runs in a `LoopThread` disconnects, and the fork waits until
                      gRPC's threads have ended. Calls and watches wait.
    in the parent     The stores connect again. Calls and watches continue as after a lost
                      connection.
    in the child      A store starts a new event loop and a new backend when it is used.

Rules:

- Closed objects and stored exceptions must not keep references to channels or streams. The frames
  of a caller that waits can refer to any of these objects.
- A child never uses or frees an object of its parent that has a thread or a file descriptor.
- A child detects the fork by its process ID, because uWSGI runs no hooks by default.
- If gRPC was running nevertheless, the child refuses to connect.
- If gRPC's threads have unknown names, each native thread that has begun since counts as one.
"""

import asyncio
import gc
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from kvorum._base.platform import descriptors, grpc_version, system
from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.os_threads import after_exit_handlers, python_threads
from kvorum._base.platform.primitives import (
    Empty,
    RLock,
    SimpleQueue,
    running_loop,
    sleep,
    thread_id,
)
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum.errors import Closed

POLLER: Final = "_poll_wrapper"
"""The function of the Python thread that gRPC has as long as it has a channel or a stream."""
_THREADS: Final = frozenset({"event_engine", "grpc_global_tim", "grpc_shutdown", "lifeguard"})
"""The names of gRPC's other threads in Linux."""
_TASKS: Final = Path("/proc/self/task")

_DISCONNECTING_SECONDS: Final = 5.0
_ENDING_SECONDS: Final = 2.0
"""The wait for gRPC's threads after the last attempt to connect has ended."""
_UNNAMED_SECONDS: Final = 0.25
"""The wait for threads that may belong to gRPC or to another library."""
_IDLE_SECONDS: Final = 0.08
"""A store checks its leader once more after its last call, within about PACE_SECONDS
(_transport/cluster/known_node.py). After this time, its event loop is therefore idle."""
_LOOK_SECONDS: Final = 0.002

_STARTING_PROGRAMS: Final = frozenset({"subprocess", "asyncio.subprocess", "gevent.subprocess"})
"""Modules whose children run another program at once. With uvloop or gevent, they run the hooks."""
_UWSGI_OPTION: Final = "py-call-uwsgi-fork-hooks"


class Connection(Protocol):
    """A user of gRPC. Its methods are called in its event loop."""

    async def disconnect(self) -> None:
        """Free all channels and streams, and create none until `reconnect`."""

    def reconnect(self) -> None: ...


class _Process:
    """The state of gRPC in one process."""

    def __init__(self, *, is_unusable: bool) -> None:
        self.stamp: Final = ProcessStamp()
        self.is_unusable: Final = is_unusable
        self.has_connected = False
        """A channel was created since gRPC was last seen without threads."""
        self.connect_seconds = 0.0
        """The longest timeout of an attempt to connect. gRPC does not cancel an attempt."""
        self.was_running = False
        """gRPC was running at the last fork."""
        self.is_shared = False
        """Another library has kept gRPC running. It must not delay each further fork."""
        self.has_unknown_threads = False
        """gRPC was seen running without a thread of a known name."""
        self.older_threads: set[int] = set()
        """Native threads that ran before gRPC did, such as those of RocksDB."""
        self.channels: Final[WeakSet[object]] = WeakSet()
        self.loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()
        self.connections: Final[WeakKeyDictionary[Connection, asyncio.AbstractEventLoop]] = (
            WeakKeyDictionary()
        )
        self.forking: Final = RLock()
        """Held from `_disconnect` to `_reconnect`, so that no connection is added."""
        self.forker: int | None = None
        """The thread that holds `forking` for a fork."""
        self.disconnected: list[tuple[Connection, asyncio.AbstractEventLoop]] = []


_process = _Process(is_unusable=False)
_inherited: Final[list[object]] = []
_preparations: Final[set[Callable[[], None]]] = set()


def keep(*inherited: object) -> None:
    """Never free these objects of the parent process."""
    after_exit_handlers(_keep_beyond_exit)
    _inherited.extend(inherited)


def prepare_with(function: Callable[[], None]) -> None:
    """Call the function before the stores disconnect for a fork."""
    _preparations.add(function)


def add_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Declare an event loop that has its own thread, and therefore runs while another one forks."""
    _register_hooks()
    _this_process().loops.add(loop)


def has_own_thread(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the event loop was declared with `add_loop`."""
    return loop in _this_process().loops


def add_connection(connection: Connection, *, wait: bool = True) -> bool:
    """Disconnect it during forks, if the running event loop allows that. Raises like `check`.

    During a fork, this waits for its end, or returns False without `wait`. An event loop that
    already has a connection must not wait, because the fork waits for this event loop.
    """
    check()
    _register_hooks()
    process, loop = _this_process(), asyncio.get_running_loop()
    if loop in process.loops:
        if not process.forking.acquire(blocking=wait):
            return False
        try:
            if not process.has_connected:
                process.older_threads = set(_native_threads())
            process.connections[connection] = loop
        finally:
            process.forking.release()
    return True


def add_channel(channel: object, connect_seconds: float) -> None:
    """Record that gRPC runs, and how long the channel can take to connect."""
    _register_hooks()
    process = _this_process()
    process.has_connected = True
    process.connect_seconds = max(process.connect_seconds, connect_seconds)
    process.channels.add(channel)


def check() -> None:
    """Raise `Closed` if this process was forked while gRPC was running."""
    if not _this_process().is_unusable:
        return
    advice = (
        f"start uWSGI with --{_UWSGI_OPTION} or --lazy-apps"
        if _is_uwsgi_without_hooks()
        else "before a fork, close stores that were opened with `await` and other users of gRPC, "
        "or load the program in each worker (gunicorn without --preload, uWSGI with --lazy-apps, "
        "Celery with --pool threads, multiprocessing with spawn)"
    )
    is_unsure = _this_process().has_unknown_threads
    raise Closed(
        "this process was forked while a connection was open, and gRPC does not work after that: "
        + advice
        + (f". kvorum may be mistaken: {grpc_version.advice()}" if is_unsure else "")
    )


def _is_uwsgi_without_hooks() -> bool:
    """Return whether this process belongs to a uWSGI server whose forks run no hooks."""
    options = getattr(sys.modules.get("uwsgi"), "opt", None)
    return options is not None and _UWSGI_OPTION not in options


def may_fork_unannounced() -> bool:
    """Return whether this is the process in which such a server loads the application first."""
    if not _is_uwsgi_without_hooks():
        return False
    uwsgi = sys.modules["uwsgi"]
    return not uwsgi.worker_id() and uwsgi.masterpid() in (0, os.getpid())


def prepare_for_unannounced_fork() -> None:
    """End gRPC until the next call, because any call may be the last one before the fork.

    Such a fork does not take the GIL, and the child hangs if an event loop holds it. Event loops
    therefore get the time to become idle.
    """
    if not may_fork_unannounced():
        return
    try:
        _disconnect()
    finally:
        _reconnect()
    sleep(_IDLE_SECONDS if _this_process().has_connected else _LOOK_SECONDS)
    _wait_for_grpc()


def _this_process() -> _Process:
    global _process  # noqa: PLW0603 - state of the process
    parent = _process
    if parent.stamp.is_inherited():
        keep(parent, *parent.channels, *parent.connections)
        # Without hooks, `has_connected` can be outdated, and the threads of the parent are listed.
        was_running = parent.was_running or bool(parent.channels) or _has_poller()
        child = _Process(is_unusable=parent.is_unusable or was_running)
        child.has_unknown_threads = parent.has_unknown_threads
        if _process is parent:  # Another thread may have been faster.
            _process = child
            descriptors.give_up_inherited()
    return _process


def _register_hooks() -> None:
    """Register the hooks when the first store is opened. An import leaves the process alone."""
    system.register_at_fork(
        before=_before_fork, after_in_parent=_reconnect, after_in_child=_this_process
    )
    after_exit_handlers(_keep_beyond_exit)


def _before_fork() -> None:
    frame: FrameType | None = sys._getframe().f_back  # noqa: SLF001 - documented
    while frame is not None and frame.f_globals.get("__name__") == "gevent.os":
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__") not in _STARTING_PROGRAMS:
        for prepare in _preparations.copy():
            prepare()
        _disconnect()
        _wait_for_grpc()


def _disconnect() -> None:
    """Disconnect all stores. Lets no other greenlet run."""
    process = _this_process()
    process.forking.acquire()
    process.forker = thread_id()
    if process.channels and (names := _native_threads().values()):
        # Look again, because the last channel may have been freed in the meantime.
        process.has_unknown_threads = _THREADS.isdisjoint(names) and bool(process.channels)
    here = running_loop()
    done: SimpleQueue[object] = SimpleQueue()

    def begin(connection: Connection) -> None:
        asyncio.create_task(connection.disconnect()).add_done_callback(done.put)

    for connection, loop in list(process.connections.items()):
        if loop is not here:
            with suppress(RuntimeError):  # the store was closed
                loop.call_soon_threadsafe(begin, connection)
                process.disconnected.append((connection, loop))
    with suppress(Empty):
        for _ in process.disconnected:
            done.get(timeout=_DISCONNECTING_SECONDS)


def _wait_for_grpc() -> None:
    """Let gRPC end its threads, and record whether it has."""
    process = _this_process()
    if not process.has_connected:
        process.was_running = _has_poller()
        return
    if process.channels or _has_poller():
        gc.collect()  # A stream may be in a cycle of references.
    patience = _UNNAMED_SECONDS if process.is_shared else process.connect_seconds + _ENDING_SECONDS
    has_ended = not process.channels and _wait_until(_has_ended, patience)
    process.is_shared = not (has_ended or process.channels)
    if has_ended:  # The last thread has no recognizable name, and only Linux lists threads.
        older = process.older_threads
        _wait_until(lambda: _TASKS.is_dir() and _native_threads().keys() <= older, _UNNAMED_SECONDS)
    process.has_connected = process.was_running = not has_ended


def _reconnect() -> None:
    process = _this_process()
    if process.forker != thread_id():  # `_before_fork` had nothing to do
        return
    for connection, loop in process.disconnected:
        with suppress(RuntimeError):  # the store was closed
            loop.call_soon_threadsafe(connection.reconnect)
    process.disconnected, process.forker = [], None
    process.forking.release()


def _has_poller() -> bool:
    return any(name.endswith(f"({POLLER})") for name in python_threads().values())


def _has_ended() -> bool:
    process, threads = _this_process(), _native_threads()
    if process.has_unknown_threads and not threads.keys() <= process.older_threads:
        return False
    return not _has_poller() and _THREADS.isdisjoint(threads.values())


def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    end = monotonic() + seconds
    while not (holds := condition()) and monotonic() < end:
        sleep(_LOOK_SECONDS)
    return holds


def _native_threads() -> dict[int, str]:
    """Return the names of all threads that Python does not know, by their IDs."""
    known = python_threads()
    names: dict[int, str] = {}
    with suppress(OSError):  # only Linux lists threads
        for task in _TASKS.iterdir():
            if int(task.name) not in known:
                with suppress(OSError):  # the thread has ended
                    names[int(task.name)] = (task / "comm").read_text().strip()
    return names


def _keep_beyond_exit() -> None:
    """Keep the interpreter from freeing open channels and inherited objects when it ends.

    Freeing the last channel stops gRPC. This fails with "Error in sys.excepthook" if the module of
    gRPC was cleared before. A reference in another module would be cleared as well. asyncio
    would also report the tasks of a connection that waits for its next call.
    """
    if kept := [*_this_process().channels, *_this_process().connections, *_inherited]:
        import ctypes  # noqa: PLC0415 - most processes do not need it

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))


if may_fork_unannounced():
    # gRPC's own handlers abort the parent if it forks twice while gRPC runs. gRPC reads this
    # variable when it first starts, which can be before any store is opened.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
