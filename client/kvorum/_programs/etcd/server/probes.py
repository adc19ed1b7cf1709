"""Answers /version, /health, /livez, /readyz and /metrics. None of them needs credentials."""

from typing import Final

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from kvorum._programs.etcd.maintenance import VERSION
from kvorum._programs.etcd.server.calls import Calls
from kvorum._programs.etcd.server.http_port import Receive, Scope, Send, respond
from kvorum._programs.etcd.server.json_messages import dump
from kvorum._programs.etcd.server.metrics import Metrics

_TEXT: Final = "text/plain; charset=utf-8"


class Probes:
    """The ASGI application that answers probes and serves the metrics."""

    def __init__(self, calls: Calls, metrics: Metrics) -> None:
        self._calls = calls
        self._metrics = metrics

    async def __call__(self, scope: Scope, _: Receive, send: Send) -> None:
        problem = self._calls.problem
        status = 503 if problem else 200
        match scope["path"]:
            case "/version":
                await respond(send, 200, dump({"etcdserver": VERSION, "etcdcluster": VERSION}))
            case "/health":
                health = {"health": "false" if problem else "true", "reason": problem}
                await respond(send, status, dump(health))
            case "/livez":
                await respond(send, 200, b"ok\n", _TEXT)
            case "/readyz":
                await respond(send, status, f"{problem or 'ok'}\n".encode(), _TEXT)
            case "/metrics":
                metrics = generate_latest(self._metrics.registry)
                await respond(send, 200, metrics, CONTENT_TYPE_LATEST)
            case _:
                await respond(send, 404, dump({"code": 5, "message": "Not Found"}))
