"""The admin port: plain HTTP for probes and metrics. It works even while the event loop is busy.

    GET /livez      200 `ok`, or 503 with the reasons, one per line
    GET /readyz     the same
    GET /stoppable  the same
    GET /metrics    the metrics in Prometheus' text format, or 503 with the reason

HEAD is allowed, too. The port has no authentication. Therefore, it has no commands, and it shows no
stored data. probes.py decides what is reported; this module only transports it.

waitress, the WSGI server of the Pylons project, runs in threads of its own. It answers while the
data directory is being opened and while the event loop is busy. A client of this port must not be
able to harm the node. Therefore, there are limits for headers, bodies, the number of connections,
and the duration of each connection.
"""

import logging
import socket
import threading
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from waitress import wasyncore
from waitress.server import TcpWSGIServer

from kvorum._base.network.host_names import own_addresses
from kvorum_node.observability.probes import Probes, Unanswered
from kvorum_node.storage.file_budget import FileBudget

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIEnvironment

THREADS: Final = 4
MAX_RENDERING: Final = 2
"""The maximum number of threads that create metrics, because they may have to wait for the event
loop. The other threads remain available for the probes."""
MAX_HEADER_BYTES: Final = 8_192
MAX_BODY_BYTES: Final = 1_024
"""A request needs no body, but a small one is accepted."""
BACKLOG: Final = 64
CONNECTION_SECONDS: Final = 10.0
"""A connection without a complete request is closed after this time."""
END_SECONDS: Final = 10.0

TEXT: Final = "text/plain; charset=utf-8"
METRICS: Final = "text/plain; version=0.0.4; charset=utf-8"

type _Page = Callable[[], tuple[HTTPStatus, str, bytes]]


class AdminPort:
    """Serves requests until `close`."""

    def __init__(self, listen: str, probes: Probes) -> None:
        """Listen on host:port.

        Raises:
            OSError: the port is in use, or this machine does not have the address.
        """
        # Do not log the errors of clients: they could fill the disk with log lines.
        for name in ("waitress", "waitress.queue"):
            logging.getLogger(name).setLevel(logging.ERROR)
        listener = _listen(listen)
        self._sockets: dict[int, socket.socket] = {}
        self._server = _Server(
            _Application(probes),
            self._sockets,
            _sock=listener,
            bind_socket=False,
            sockinfo=(listener.family, listener.type, None, listener.getsockname()),
            threads=THREADS,
            backlog=BACKLOG,
            connection_limit=FileBudget.current().admin_connections,
            max_request_header_size=MAX_HEADER_BYTES,
            max_request_body_size=MAX_BODY_BYTES,
            channel_timeout=CONNECTION_SECONDS,
            cleanup_interval=1,
            asyncore_use_poll=True,  # select() only supports descriptors below 1,024
            log_socket_errors=False,
            ident="kvorum",
        )
        self._thread = threading.Thread(target=self._server.run, name="kvorum-admin", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving. Not for the event loop, because a request may be waiting for it."""
        self._server.end()
        self._thread.join(END_SECONDS)
        wasyncore.close_all(self._sockets)


class _Server(TcpWSGIServer):
    """A waitress server that can be stopped, and that limits the time for a request."""

    _ending = False

    def end(self) -> None:
        self._ending = True
        self.pull_trigger()

    def readable(self) -> bool:
        if self._ending:
            raise SystemExit  # ends `run` and its threads
        return super().readable()

    def maintenance(self, now: float) -> None:
        """Close connections whose request takes too long.

        waitress only closes connections that are idle. A client could keep a connection open by
        sending single bytes.
        """
        channels: Any = self.active_channels  # the stub declares a single channel
        for channel in channels.values():
            if not channel.requests and channel.creation_time < now - CONNECTION_SECONDS:
                channel.will_close = True


class _Application:
    """The WSGI application. The server calls it in its own threads."""

    def __init__(self, probes: Probes) -> None:
        self._rendering = threading.BoundedSemaphore(MAX_RENDERING)
        self._pages: dict[str, _Page] = {
            "/livez": lambda: _verdict(probes.why_not_alive()),
            "/readyz": lambda: _verdict(probes.why_not_ready()),
            "/stoppable": lambda: self._from_loop(lambda: _verdict(probes.why_not_stoppable())),
            "/metrics": lambda: self._from_loop(lambda: (HTTPStatus.OK, METRICS, probes.metrics())),
        }

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        method, page = environ["REQUEST_METHOD"], self._pages.get(environ["PATH_INFO"])
        headers = []
        if page is None:
            status, kind, body = HTTPStatus.NOT_FOUND, TEXT, f"{' '.join(self._pages)}\n".encode()
        elif method not in ("GET", "HEAD"):
            status, kind, body = HTTPStatus.METHOD_NOT_ALLOWED, TEXT, b"GET or HEAD\n"
            headers = [("Allow", "GET, HEAD")]
        else:
            status, kind, body = page()
        headers += [
            ("Content-Type", kind),
            ("Content-Length", str(len(body))),
            ("Cache-Control", "no-store"),
        ]
        start_response(f"{status.value} {status.phrase}", headers)
        return [] if method == "HEAD" else [body]

    def _from_loop(self, page: _Page) -> tuple[HTTPStatus, str, bytes]:
        """Create a page that has to wait for the event loop."""
        if not self._rendering.acquire(blocking=False):
            return _unavailable(f"{MAX_RENDERING} other requests are waiting for the metrics")
        try:
            return page()
        except Unanswered as why:
            return _unavailable(str(why))
        finally:
            self._rendering.release()


def _verdict(why_not: list[str]) -> tuple[HTTPStatus, str, bytes]:
    return _unavailable(*why_not) if why_not else (HTTPStatus.OK, TEXT, b"ok\n")


def _unavailable(*why: str) -> tuple[HTTPStatus, str, bytes]:
    return HTTPStatus.SERVICE_UNAVAILABLE, TEXT, "".join(f"{reason}\n" for reason in why).encode()


def _listen(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    [host, *_] = own_addresses(host.strip("[]"))
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # Like gRPC, accept IPv4 connections at `[::]` as well.
    both = host == "::" and socket.has_dualstack_ipv6()
    return socket.create_server(
        (host, int(port)), family=family, backlog=BACKLOG, dualstack_ipv6=both
    )
