"""Finds the destinations of a message, and writes it to all of them in one transaction.

The key PREFIX:binding:EXCHANGE:QUEUE:ROUTING_KEY is a `Binding`. A task for a named queue has no
exchange, and so needs no read.
"""

import re
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from kombu.exceptions import OperationalError
from kombu.utils import json

from kvorum.errors import KvorumError
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.revocations import note_eta
from kvorum.integrations.celery.settings import Settings, call_timeout
from kvorum.kv import KV
from kvorum.patterns.sync import Queue

LISTENER_SECONDS: Final = 60.0
"""The TTL of the messages for listeners, and of their bindings."""

_HEARTBEAT: Final = "worker.heartbeat"


@dataclass(frozen=True, slots=True)
class Binding:
    """Where the messages of an exchange go."""

    pattern: str
    """A regular expression for the routing keys."""
    queue: str | None = None
    """The name that Celery has for a task queue."""
    key: str | None = None
    """Or the key that listeners watch."""


class Router:
    """Publishes the messages of one connection."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._unheard: dict[str, Future[None]] = {}
        """The exchanges where nobody listens to heartbeats, until this watch sees a new binding.
        Each worker sends one every two seconds, so idle workers would keep the store busy."""

    def publish(self, message: dict[str, Any], exchange: str, routing_key: str, rank: int) -> None:
        """Write a message. Tasks with a lower `rank` run first."""
        headers = message["headers"]
        if not exchange:
            bindings = [Binding("", queue=routing_key)]
        elif not (bindings := self._route(exchange, routing_key)):
            if "task" in headers:
                raise OperationalError(
                    f"the task {headers['task']} was not sent, because no queue is bound to the "
                    f"exchange {exchange!r} with the routing key {routing_key!r}: add one to "
                    "task_queues, and start a worker for it"
                )
            return
        store, text, eta = self._settings.store, json.dumps(message), _eta_in(headers)
        writing = store.atomic()
        for key in {binding.key for binding in bindings if binding.key is not None}:
            writing.put(key, text, ttl=LISTENER_SECONDS, type="text")
        for name in {binding.queue for binding in bindings if binding.queue is not None}:
            queue = Queue(store, self._settings.queue_name(name), type="text")
            queue.put_to(writing, text, at=eta, priority=-rank)
        if eta is not None and headers.get("id"):
            note_eta(self._settings, writing, str(headers["id"]), eta)
        try:
            writing.commit(timeout=call_timeout())
        except STORE_IS_AWAY as error:
            if error.maybe_applied:  # kombu would send it again, and the task could run twice.
                raise OperationalError(f"the message may have been sent: {error}") from error
            raise

    def close(self) -> None:
        while self._unheard:
            self._unheard.popitem()[1].cancel()

    def _route(self, exchange: str, routing_key: str) -> list[Binding]:
        watch = self._unheard.get(exchange)
        if routing_key == _HEARTBEAT and watch is not None and not watch.done():
            return []
        page = self._list(exchange)
        found = [entry.value for entry in page if re.match(entry.value.pattern, routing_key)]
        if routing_key == _HEARTBEAT and not found:
            self._unheard[exchange] = self._settings.store.submit(
                lambda kv: self._wait_for_binding(kv, exchange, page.revision)
            )
        return found

    def _list(self, exchange: str) -> Any:
        prefix = self._settings.key("binding", exchange, "")
        return self._settings.store.list(prefix, type=Binding, timeout=call_timeout())

    async def _wait_for_binding(self, kv: KV, exchange: str, since: int) -> None:
        prefix = self._settings.key("binding", exchange, "")
        with suppress(KvorumError):  # The next heartbeat reads the bindings again.
            async with kv.watch(prefix, since=since, keys_only=True) as watch:
                await watch.next()


def _eta_in(headers: dict[str, Any]) -> datetime | None:
    try:
        eta = datetime.fromisoformat(headers["eta"])
    except KeyError, TypeError, ValueError:  # The worker reports an invalid one.
        return None
    return eta if eta.tzinfo else eta.replace(tzinfo=UTC)  # as the worker does
