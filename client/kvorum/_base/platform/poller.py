"""Adapts the poller of gRPC's asyncio API.

The poller is a thread that waits for the events of all channels and servers of the process. For
each event, it writes one byte to a socket, which wakes the event loops. gRPC has no options for the
thread or the socket, so this module replaces two functions in gRPC's extension module.

- The write must not block. An event loop reads one byte in each iteration, and the socket is full
  after 278 writes in Linux. Freeing the last channel stops the reads and joins the poller, which
  would wait forever (grpc/grpc#40989). A failed write loses nothing: the socket has unread bytes,
  and an event loop handles all events after each byte.
- A read must take only one byte. gRPC stops at an event whose event loop is closed, and only the
  remaining bytes make it handle the later events.
- The read must not fail. The thread that frees the last channel can close the socket just before a
  read.
- An event must not wake the threads of all stores (poller_socket.py).
- Under gevent, a `threading.Thread` is a greenlet, and the poller would never yield. gevent's
  sockets belong to the thread that has created them. gRPC's own support for gevent covers only its
  blocking API. Other threads of gRPC stay greenlets.
- On Windows, event loops cannot watch the socket, so the poller passes each event to its loop. It
  must survive an event whose loop is closed, or no call of the process would be answered again.

If a version of gRPC lacks the module or does not use these functions, its poller stays as it is.
Under gevent, it would then stop the process, so `check_poller` refuses such a version.
"""

import _socket
import asyncio
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from kvorum._base.platform.fork_handlers import initialize_grpc
from kvorum._base.platform.forks import POLLER
from kvorum._base.platform.greenlets import active_gevent
from kvorum._base.platform.grpc_version import unknown_grpcio
from kvorum._base.platform.os_threads import OSThread, loops_watch_sockets
from kvorum._base.platform.poller_socket import PollerSocket


def prepare_poller() -> None:
    """Call this before a channel or a server is created. A running poller does not change."""
    check_poller()
    initialize_grpc()
    extension = _extension()
    extension["socket"] = SimpleNamespace(**vars(socket) | {"socketpair": _create_sockets})
    if active_gevent() is not None or not loops_watch_sockets():
        extension["threading"] = SimpleNamespace(**vars(threading) | {"Thread": _create_thread})


def check_poller() -> None:
    """Raise `KvorumError` if gevent is active, and the poller cannot get a real thread."""
    extension = _extension()
    is_known = "threading" in extension and hasattr(extension.get("PollerCompletionQueue"), POLLER)
    if not is_known and active_gevent() is not None:
        raise unknown_grpcio("gevent")


def _extension() -> dict[str, Any]:
    return getattr(sys.modules.get("grpc._cython.cygrpc"), "__dict__", {})


def log_unless_spurious(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log unhandled exceptions, except for one of gRPC that has no meaning.

    The last event of a cancelled call can arrive after the end of its `asyncio.run`. Another event
    loop then fails to deliver it, but nobody waits for it.
    """
    error: Any = context.get("exception")
    # The message does not name the callback if another thread has cancelled it in the meantime.
    is_spurious = _is_late(error) and any(
        frame.f_code.co_name.endswith("PollerCompletionQueue._handle_events")
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )
    if not is_spurious:
        loop.default_exception_handler(context)


def _is_late(error: object) -> bool:
    return isinstance(error, RuntimeError) and str(error) == "Event loop is closed"


def _create_sockets() -> tuple[_socket.socket, _socket.socket]:
    reader: _socket.socket
    writer: _socket.socket
    if active_gevent() is None:
        reader, writer = socket.socketpair()
    elif hasattr(_socket, "socketpair"):
        reader, writer = _socket.socketpair()
    else:  # Windows has only the pair of gevent, whose sockets belong to one thread.
        reader, patched = socket.socketpair()
        writer = _socket.socket(fileno=patched.detach())
    writer.setblocking(False)
    return PollerSocket(fileno=reader.detach()), writer


def _create_thread(*args: Any, **kwargs: Any) -> object:
    target: Any = kwargs.get("target")
    if getattr(target, "__name__", "") == POLLER:
        poll = target if loops_watch_sockets() else partial(_poll_despite_late_events, target)
        return OSThread(poll, f"gRPC ({POLLER})")
    return threading.Thread(*args, **kwargs)


def _poll_despite_late_events(poll: Callable[[], None]) -> None:
    while True:
        try:
            return poll()
        except RuntimeError as error:
            if not _is_late(error):
                raise
