"""The differences between Linux, macOS and Windows. This module is internal.

    Linux      everything
    macOS      everything except network partitions in local clusters
    Windows    for development: no shared directories, no durable renames, no guarded processes

Rules of this module: other modules use functions that only some systems have through this one. It
looks for a function instead of the name of the system where possible, so that tests on Linux can
remove the function (tests/support/other_systems.py).
"""

import asyncio
import errno
import os
import platform
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kvorum._base.platform.clocks import monotonic_ns

if TYPE_CHECKING:
    import psutil


def _optional(module: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        return None


_fcntl: Final = _optional("fcntl")
_resource: Final = _optional("resource")

IS_LINUX = sys.platform == "linux"
IS_UNIX: Final = _fcntl is not None
HAS_ORDERED_MEMORY = IS_UNIX and platform.machine() in ("x86_64", "amd64")
"""Whether other processes see the writes to shared memory in their order. On ARM, they may not."""
CAN_SHARE_DIRECTORIES: Final = IS_UNIX
"""Sharing needs Unix sockets, which Python does not have on Windows."""

if TYPE_CHECKING or not IS_UNIX:
    from kvorum._base.platform import windows

# Files.

NO_FOLLOW: Final[int] = getattr(os, "O_NOFOLLOW", 0)
"""The flag of `os.open` that refuses symbolic links. Windows has none."""
BINARY: Final[int] = getattr(os, "O_BINARY", 0)
"""Without this flag of `os.open`, Windows changes line breaks, and ends a file at the byte 0x1A."""

_FULL_SYNC: Final[int | None] = getattr(_fcntl, "F_FULLFSYNC", None)
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


def read_start(descriptor: int, size: int) -> bytes:
    """Read the first bytes of the file."""
    if IS_UNIX:
        return os.pread(descriptor, size, 0)
    os.lseek(descriptor, 0, os.SEEK_SET)
    return os.read(descriptor, size)


def write_start(descriptor: int, content: bytes) -> None:
    """Overwrite the first bytes of the file."""
    if IS_UNIX:
        os.pwrite(descriptor, content, 0)
    else:
        os.lseek(descriptor, 0, os.SEEK_SET)
        os.write(descriptor, content)


def sync_file(descriptor: int) -> None:
    """Make the content of the file survive a power failure.

    On macOS, fsync leaves the data in the cache of the drive, and F_FULLFSYNC empties this cache.
    """
    if _FULL_SYNC is not None:
        try:
            _fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            # Network file systems may lack it. After any other error, data may be lost although
            # fsync succeeds.
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but faster if the system can leave out the time of the last change."""
    getattr(os, "fdatasync", sync_file)(descriptor)


def sync_path(path: Path) -> None:
    """Like `sync_data`, for a file that is not open. Windows only syncs a file that is writable."""
    with path.open("rb" if IS_UNIX else "r+b") as file:
        sync_data(file.fileno())


def sync_directory(path: Path) -> None:
    """Make the names in the directory durable. Does nothing on Windows, which has no such call."""
    if not IS_UNIX:
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def flush_drive(directory: Path) -> None:
    """Make the files durable that a library has synced with fsync, on the drive of the directory.

    Only macOS needs this. According to its fcntl(2), F_FULLFSYNC also covers all data that was
    synced on the same device before.
    """
    if _FULL_SYNC is not None:
        sync_directory(directory)


def open_directory(path: Path, flags: int = 0) -> int:
    """Return a descriptor. Windows neither moves nor deletes the directory while it is open."""
    if IS_UNIX:
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | flags)
    return windows.open_directory(path)


def path_of_directory(descriptor: int) -> Path | None:
    """Return a path that follows the open directory if it is moved; None if the system has none."""
    status = os.fstat(descriptor)
    path = f"/proc/self/fd/{descriptor}" if IS_LINUX else f"/.vol/{status.st_dev}/{status.st_ino}"
    try:
        return Path(path) if os.path.samestat(Path(path).stat(), status) else None
    except OSError:
        return None


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock the file until it is closed. Returns False if another descriptor has locked it."""
    if not IS_UNIX:
        return windows.try_lock(descriptor, shared=shared)
    try:
        _fcntl.flock(descriptor, (_fcntl.LOCK_SH if shared else _fcntl.LOCK_EX) | _fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """End the lock of `try_lock`, also for all copies of the descriptor."""
    if IS_UNIX:
        _fcntl.flock(descriptor, _fcntl.LOCK_UN)
    else:
        windows.unlock(descriptor)


def is_root() -> bool:
    return IS_UNIX and os.geteuid() == 0


def set_mode(descriptor: int, mode: int) -> None:
    """Set the permissions of the file. On Windows, a file has those of its directory."""
    if IS_UNIX:
        os.fchmod(descriptor, mode)


def allow_removal(close: Callable[[], None]) -> None:
    """Close a file on Windows, which neither renames nor deletes an open file.

    On other systems, the file stays open and keeps its lock.
    """
    if not IS_UNIX:
        close()


# The limit on open files.

_UNLIMITED: Final = sys.maxsize
_OPEN_MAX: Final = 10_240
"""On macOS, the hard limit is infinite, and setrlimit(2) advises this number as the soft limit."""


def shared_memory(size: int) -> int:
    """Return the descriptor of a new file of zeros that has no name. Raises OSError."""
    in_memory = getattr(os, "memfd_create", None)  # only Linux
    with open(in_memory("kvorum"), "wb") if in_memory else tempfile.TemporaryFile() as file:  # noqa: PTH123 - a descriptor
        file.write(bytes(size))  # Without its blocks, a full disk would later cause SIGBUS.
        file.flush()
        return os.dup(file.fileno())


def open_files_limit() -> int:
    """Return how many files this process can have open at a time."""
    if _resource is None:
        return _UNLIMITED
    soft: int = _resource.getrlimit(_resource.RLIMIT_NOFILE)[0]
    return _UNLIMITED if soft == _resource.RLIM_INFINITY else soft


def highest_open_files_limit() -> int:
    """Return the highest soft limit that this process may set."""
    if _resource is None:
        return _UNLIMITED
    hard: int = _resource.getrlimit(_resource.RLIMIT_NOFILE)[1]
    return max(open_files_limit(), _OPEN_MAX if hard == _resource.RLIM_INFINITY else hard)


def raise_open_files_limit(wanted: int = _UNLIMITED) -> None:
    """Raise the soft limit to `wanted`, or as far as allowed. Raises OSError or ValueError."""
    soft = min(wanted, highest_open_files_limit())
    if open_files_limit() < soft:
        _, hard = _resource.getrlimit(_resource.RLIMIT_NOFILE)
        _resource.setrlimit(_resource.RLIMIT_NOFILE, (soft, hard))


def count_open_files(process: psutil.Process) -> int:
    """Connections count as files. On Windows, so do threads and all other handles."""
    return int(getattr(process, "num_fds" if IS_UNIX else "num_handles")())


# Ports.

PORT_IS_TAKEN: Final = (errno.EADDRINUSE,) if IS_UNIX else (errno.EADDRINUSE, errno.EACCES)
"""The errors of `bind` for such a port. Windows reserves ranges of ports for virtual machines."""


def ignore_closed_connections(listener: socket.socket) -> None:
    """Let the socket bind a port that only closed connections still use.

    Windows always allows this. There, SO_REUSEADDR would also bind the port of a running server.
    """
    if IS_UNIX:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


# Clocks.

_CLOCK_WITH_SLEEP: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC_RAW", None)
)
"""Linux has the first clock, and macOS the second. On both, `time.monotonic` stops during sleep."""


def steady_ns() -> int:
    """Read a clock that is never set, and that also counts while the machine sleeps."""
    if _CLOCK_WITH_SLEEP is None:
        return monotonic_ns()
    return time.clock_gettime_ns(_CLOCK_WITH_SLEEP)


def boot_id() -> str:
    """Identify the boot from which `steady_ns` counts. Empty if that is unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        # A container can have its own steady clock.
        return f"{boot} {Path('/proc/self/ns/time').readlink()}"
    except OSError:
        return ""


# Processes and terminals.

if _FULL_SYNC is not None:
    # On macOS, `subprocess` uses fork instead of vfork, which runs the fork handlers of gRPC. They
    # can crash the child before it starts its program. kvorum does not need them. Another library
    # can start gRPC before any store is opened.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")


_fork_hooks: Final[dict[object, object]] = {}


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Like `os.register_at_fork`, but only once for the same hooks. Windows has no forks."""
    is_first = _fork_hooks.setdefault(tuple(hooks.values()), hooks) is hooks
    if is_first and hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


# Windows lacks these signals, but `send_signal` has their effects.
SIGKILL: Final[int] = getattr(signal, "SIGKILL", 9)
SIGCONT: Final[int] = getattr(signal, "SIGCONT", 18)
SIGSTOP: Final[int] = getattr(signal, "SIGSTOP", 19)
SIGHUP: Final[signal.Signals | None] = getattr(signal, "SIGHUP", None)


def send_signal(process: psutil.Process, number: int) -> None:
    """Send SIGTERM, SIGKILL, SIGSTOP or SIGCONT, or on Unix any signal. Raises `psutil.Error`."""
    if IS_UNIX:
        process.send_signal(number)
    elif number == SIGSTOP:
        process.resume()  # Windows counts the pauses, and one SIGCONT must end them all.
        process.suspend()
    elif number == SIGCONT:
        process.resume()
    elif number != signal.SIGTERM or not windows.request_stop(process.pid):
        process.kill()


def start_detached(
    command: Sequence[str], environment: dict[str, str], **streams: Any
) -> subprocess.Popen[bytes]:
    """Start a process that neither Ctrl-C nor the end of the terminal reaches."""
    program = None
    if not IS_UNIX and command[0] == sys.executable and sys.prefix != sys.base_prefix:
        # In a virtual environment, python.exe only starts the real interpreter, whose process ID
        # the caller needs. `multiprocessing` skips this launcher in the same way.
        program = vars(sys)["_base_executable"]
        environment = {**environment, "__PYVENV_LAUNCHER__": sys.executable}
    return subprocess.Popen(  # noqa: S603 - the command is built by the caller, no shell
        command,
        executable=program,
        env=environment,
        start_new_session=True,
        creationflags=getattr(subprocess, "DETACHED_PROCESS", 0),
        **streams,
    )


def has_handler(number: signal.Signals) -> bool:
    """Return whether the process handles or ignores the signal.

    Python does not know the handlers of native code, such as uWSGI and `faulthandler`. Only Linux
    reports them.
    """
    if signal.getsignal(number) is not signal.SIG_DFL:
        return True
    try:
        status = Path("/proc/self/status").read_bytes()
    except FileNotFoundError, PermissionError:
        return False
    caught = re.search(rb"SigCgt:\s*(\w+)", status)
    return caught is not None and bool(int(caught[1], 16) >> (number - 1) & 1)


def name_process(name: str) -> None:
    """Set the name that `ps` and `top` show, of at most 15 bytes. Only Linux allows this."""
    with suppress(OSError):
        Path("/proc/self/comm").write_text(name, "ascii")


def has_glibc() -> bool:
    try:
        return IS_LINUX and bool(os.confstr("CS_GNU_LIBC_VERSION"))
    except ValueError, OSError:
        return False


def skip_native_destructors() -> None:
    """Let the process end when Python has shut down, with the same exit status. Requires glibc."""
    import ctypes  # noqa: PLC0415 - most processes do not need it

    libc = ctypes.CDLL(None)
    # glibc calls the last function first. It passes the exit status to those of `on_exit`.
    libc.on_exit(libc["_exit"], None)
    libc["__cxa_atexit"](libc.fflush, None, None)


@contextmanager
def on_signals(numbers: Sequence[signal.Signals], handle: Callable[[], object]) -> Iterator[None]:
    """Call `handle` on the running event loop for each of these signals, during the block."""
    loop = asyncio.get_running_loop()
    with ExitStack() as undo:
        for number in numbers:
            if IS_UNIX:
                loop.add_signal_handler(number, handle)
                undo.callback(loop.remove_signal_handler, number)
            else:
                before = signal.signal(number, lambda *_: loop.call_soon_threadsafe(handle))
                undo.callback(signal.signal, number, before)
        if not IS_UNIX and signal.SIGTERM in numbers:
            undo.enter_context(windows.on_stop_request(lambda: loop.call_soon_threadsafe(handle)))
        yield


@contextmanager
def on_keys(pressed: Callable[[bytes], None]) -> Iterator[None]:
    """Call `pressed` for each key press on the terminal, and with b"" when the terminal is closed.

    Restores the terminal at the end. Does nothing without a terminal, and on Windows.
    """
    if not (IS_UNIX and sys.stdin.isatty() and sys.stdout.isatty()):
        yield
        return
    termios, tty = import_module("termios"), import_module("tty")
    loop, keyboard = asyncio.get_running_loop(), sys.stdin.fileno()
    before = termios.tcgetattr(keyboard)
    tty.setcbreak(keyboard)
    loop.add_reader(keyboard, lambda: pressed(os.read(keyboard, 64)))
    try:
        yield
    finally:
        loop.remove_reader(keyboard)
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)
