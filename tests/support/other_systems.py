"""Makes Python processes on Linux resemble those on macOS or Windows.

The functions that the other system lacks are removed, and some of its rules are added. This finds
calls that cannot work there. It says nothing about its kernel, or about native libraries.
"""

import errno
import fcntl
import os
import resource
import signal
import subprocess
import sys
import time
import traceback
from asyncio import AbstractEventLoop, SelectorEventLoop
from collections.abc import Callable
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

OPEN_MAX = 10_240
F_FULLFSYNC = 51

ONLY_LINUX = {
    os: "fdatasync posix_fadvise posix_fallocate pipe2 eventfd pidfd_open"
    " memfd_create getxattr O_DIRECT O_TMPFILE O_PATH O_NOATIME",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal",
}
ONLY_UNIX = {
    os: "fork register_at_fork fchmod chown pread pwrite getuid geteuid getpgid killpg setsid uname"
    " mkfifo sysconf O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    time: "clock_gettime clock_gettime_ns CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW tzset",
    signal: "SIGKILL SIGHUP SIGSTOP SIGCONT SIGPIPE SIGALRM SIGUSR1 SIGQUIT SIGWINCH alarm"
    " setitimer pthread_sigmask pthread_kill",
}


def environment(system: str, directory: Path) -> dict[str, str]:
    """Return variables with which a process and its children resemble "macos" or "windows"."""
    start = f"import runpy; runpy.run_path({__file__!r})['imitate_{system}']()"
    (directory / "sitecustomize.py").write_text(start)
    return {**os.environ, "PYTHONPATH": str(directory)}


def imitate_macos() -> None:
    real_fcntl, set_limit, spawn = fcntl.fcntl, resource.setrlimit, os.posix_spawn
    get_limit, files = resource.getrlimit, resource.RLIMIT_NOFILE
    _, hard = get_limit(files)

    def control(descriptor: int, command: int, *more: Any) -> Any:
        if command == F_FULLFSYNC:
            return os.fsync(descriptor)
        return real_fcntl(descriptor, command, *more)

    def set_files_limit(kind: int, limits: tuple[int, int]) -> None:
        if not 0 <= limits[0] <= OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        set_limit(kind, (min(limits[0], hard), hard))

    def spawn_with_site(path: str, words: list[str], *more: Any, **options: Any) -> int:
        """With -S, the helper of a directory would not load this module."""
        return spawn(path, [word for word in words if word != "-S"], *more, **options)

    set_limit(files, (256, hard))
    vars(os).update(posix_spawn=spawn_with_site)
    vars(resource).update(
        getrlimit=lambda kind: (get_limit(kind)[0], resource.RLIM_INFINITY),
        setrlimit=set_files_limit,
    )
    vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=control)
    vars(subprocess).update(_USE_VFORK=False)  # so gRPC's fork handlers run for each subprocess
    _remove(ONLY_LINUX)
    _leave_linux()


def imitate_windows() -> None:
    def try_lock(descriptor: int, *, shared: bool) -> bool:
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    import_module("psutil")  # Its part for Linux needs some of the following modules.
    missing = "fcntl resource termios tty pty pwd grp readline uvloop"
    modules: dict[str, Any] = sys.modules
    modules.update(dict.fromkeys(missing.split()))
    modules["kvorum._base.platform.windows"] = SimpleNamespace(  # tests/platforms runs the real one
        try_lock=try_lock,
        unlock=lambda descriptor: fcntl.flock(descriptor, fcntl.LOCK_UN),
        open_directory=lambda path: os.open(path, os.O_RDONLY),
        on_stop_request=lambda _: nullcontext(),
        request_stop=lambda _: False,
    )
    for method in ("add_signal_handler", "add_reader", "add_writer"):
        setattr(SelectorEventLoop, method, getattr(AbstractEventLoop, method))
    vars(os).update(replace=_unless_open(os.replace), unlink=_unless_open(os.unlink))
    _remove(ONLY_LINUX)
    _remove(ONLY_UNIX)
    _leave_linux()


def _remove(names: dict[ModuleType, str]) -> None:
    for module, text in names.items():
        for name in text.split():
            vars(module).pop(name, None)


def _unless_open(change: Callable[..., None]) -> Callable[..., None]:
    def refusing(path: str, *more: Any, **options: Any) -> None:
        if os.path.realpath(path) in {os.path.realpath(f"/dev/fd/{n}") for n in range(256)}:
            raise PermissionError(errno.EACCES, "The file is being used by a process", path)
        change(path, *more, **options)

    return refusing


def _leave_linux() -> None:
    def hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("open", "os.scandir", "os.listdir") and str(arguments[0]).startswith("/proc/"):
            callers = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(None))
            if not any("psutil" in file for file in callers):  # it has other sources there
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])

    sys.addaudithook(hide_proc)
    from kvorum._base.platform import system  # noqa: PLC0415 - it must see the changes above

    system.IS_LINUX = False
