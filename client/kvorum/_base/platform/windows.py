"""The functions of Windows that Python does not offer. Only system.py uses this module.

Windows cannot send SIGTERM to a process. Instead, a process waits for an event whose name contains
its process ID, and another process sets this event.
"""

import ctypes
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import wintypes
from importlib import import_module
from pathlib import Path
from typing import Any, Final

# Type checkers on other systems know neither of these.
_ctypes: Final[Any] = ctypes
_msvcrt: Final[Any] = import_module("msvcrt")

_kernel: Final = _ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.CreateFileW.restype = _kernel.CreateEventW.restype = wintypes.HANDLE
_kernel.OpenEventW.restype = wintypes.HANDLE

_LOCKFILE_FAIL_IMMEDIATELY: Final = 1
_LOCKFILE_EXCLUSIVE_LOCK: Final = 2
_ERROR_LOCK_VIOLATION: Final = 33
_FILE_LIST_DIRECTORY: Final = 1
_FILE_SHARE_READ_AND_WRITE: Final = 3
_OPEN_EXISTING: Final = 3
_FILE_FLAG_BACKUP_SEMANTICS: Final = 0x0200_0000
_INVALID_HANDLE_VALUE: Final = wintypes.HANDLE(-1).value
_EVENT_MODIFY_STATE: Final = 2
_INFINITE: Final = -1

_LOCKED_BYTE: Final = 1 << 62
"""Other processes cannot read a locked byte, so it lies far behind the content of the file."""


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("internal", ctypes.c_void_p * 2),
        ("offset", ctypes.c_uint64),
        ("event", wintypes.HANDLE),
    )


def try_lock(descriptor: int, *, shared: bool) -> bool:
    flags = _LOCKFILE_FAIL_IMMEDIATELY | (0 if shared else _LOCKFILE_EXCLUSIVE_LOCK)
    place = ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))
    if _kernel.LockFileEx(_handle_of(descriptor), flags, 0, 1, 0, place):
        return True
    if _ctypes.get_last_error() != _ERROR_LOCK_VIOLATION:
        raise _last_error()
    return False


def unlock(descriptor: int) -> None:
    place = ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))
    _kernel.UnlockFileEx(_handle_of(descriptor), 0, 1, 0, place)


def open_directory(path: Path) -> int:
    """Return a descriptor. Until it is closed, the directory cannot be moved or deleted."""
    access = _FILE_LIST_DIRECTORY, _FILE_SHARE_READ_AND_WRITE
    handle = _kernel.CreateFileW(
        str(path), *access, None, _OPEN_EXISTING, _FILE_FLAG_BACKUP_SEMANTICS, None
    )
    if handle == _INVALID_HANDLE_VALUE:
        raise _last_error(str(path))
    return int(_msvcrt.open_osfhandle(handle, os.O_RDONLY))


@contextmanager
def on_stop_request(handle: Callable[[], object]) -> Iterator[None]:
    """Call `handle` in another thread for each `request_stop`, during the block."""
    event = wintypes.HANDLE(_kernel.CreateEventW(None, False, False, _event_of(os.getpid())))
    if not event.value:
        raise _last_error()
    has_ended = False

    def wait() -> None:
        while _kernel.WaitForSingleObject(event, _INFINITE) == 0 and not has_ended:
            handle()

    thread = threading.Thread(target=wait, name="kvorum stop requests", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended = True
        _kernel.SetEvent(event)
        thread.join()
        _kernel.CloseHandle(event)


def request_stop(pid: int) -> bool:
    """Return False if the process does not wait for such requests."""
    event = wintypes.HANDLE(_kernel.OpenEventW(_EVENT_MODIFY_STATE, False, _event_of(pid)))
    if event.value:
        _kernel.SetEvent(event)
        _kernel.CloseHandle(event)
    return bool(event.value)


def _event_of(pid: int) -> str:
    return f"kvorum-stop-{pid}"


def _handle_of(descriptor: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(_msvcrt.get_osfhandle(descriptor))


def _last_error(filename: str | None = None) -> OSError:
    error: OSError = _ctypes.WinError(_ctypes.get_last_error())
    error.filename = filename
    return error
