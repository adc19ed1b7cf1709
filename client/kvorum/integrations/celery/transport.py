"""`Transport`: a connection of kombu. All connections of a process share one store."""

import time
from functools import cached_property
from importlib.metadata import version
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from kombu.transport import TRANSPORT_ALIASES, virtual

from kvorum.durations import to_milliseconds
from kvorum.errors import Compacted, InvalidArgument
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.channel import Channel
from kvorum.integrations.celery.connection import Connection
from kvorum.integrations.celery.settings import Settings, call_timeout, presentable, value_of
from kvorum.patterns.shared.arguments import check_positive
from kvorum.patterns.sync import Queue

_OPTIONS: Final = ("lease", "max_attempts")
_OPTIONS_OF_KOMBU: Final = (
    "max_retries",
    "interval_start",
    "interval_step",
    "interval_max",
    "connect_retries_timeout",
    "errback",
    "callback",
)


class Transport(virtual.Transport):  # type: ignore[misc]  # kombu has no types
    """A broker for Celery: `broker_transport = "kvorum.integrations.celery:Transport"`.

    `broker_url` is the target of a cluster, such as "kvorum://h1,h2,h3/shop". If it is only
    "kvorum://", the store is that of the option `target`, or else of Django's setting `KVORUM`.
    `broker_transport_options` may contain:

    - `target`, `namespace`, `tls`, `token`, `history`, `timeout` and `circuit_breaker`, as for
      `kvorum.open_sync`. The circuit breaker is on by default. Without `timeout`, the larger one of
      Redis's `socket_timeout` and `socket_connect_timeout` applies.
    - `prefix`: "celery" by default. The tasks of the queue "mails" are the jobs of the `Queue`
      "celery.mails". Applications that share a store need different prefixes.
    - `lease`: when the tasks of a dead worker return, in seconds. The default is 60.
    - `max_attempts`: a task becomes a dead job after it was delivered so often without an
      acknowledgement. The default is 10. Celery's `retry` sends a new message, and does not count.

    A task that is rejected without `requeue`, such as an unknown one, is a dead job at once.
    Priorities are those of the Redis transport: 0 is first, and 9 is last.

    In an outage, `delay` raises kombu's `OperationalError`. Inside a task, it waits for up to an
    hour. Workers run without gossip and mingle, because the store has the revoked tasks.
    """

    can_parse_url = True
    driver_type = driver_name = "kvorum"
    connection_errors = (*virtual.Transport.connection_errors, *STORE_IS_AWAY, Compacted)
    recoverable_connection_errors = connection_errors
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(("direct", "topic", "fanout"))
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._hub: Any = None
        client.transport_options = presentable(client.transport_options)

    def Channel(self, connection: Any) -> Any:  # noqa: N802 - kombu expects a class here
        return Channel(connection, self._shared)

    @cached_property
    def _shared(self) -> Connection:
        if self.client.ssl:
            raise ImproperlyConfigured(
                "kvorum does not read broker_use_ssl: set 'tls' in broker_transport_options"
            )
        options, others = self.client.transport_options, (*_OPTIONS, *_OPTIONS_OF_KOMBU)
        try:
            to_milliseconds("lease", value_of(options.get("lease", 1)))
            check_positive("max_attempts", options.get("max_attempts", 1))
        except InvalidArgument as error:
            raise ImproperlyConfigured(f"broker_transport_options: {error}") from None
        settings = Settings.of(self.client.hostname, options, "broker_transport_options", others)
        return Connection(settings)

    def driver_version(self) -> str:
        return version("kvorum")

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri

    def establish_connection(self) -> Any:
        """Read from a queue, which also checks the permissions and the kind of the namespace."""
        if self._shared.is_inherited:
            self.create_channel(self)  # This takes the channel that kombu may keep ready.
            self.channels.clear()
            del self._shared
        queue = Queue(self._shared.settings.store, self._shared.settings.queue_name("celery"))
        queue.get("0" * 16, timeout=call_timeout())
        return super().establish_connection()

    def verify_connection(self, connection: Any) -> bool:
        """After `os.fork`, Celery keeps the pool of the parent. kombu then connects again."""
        return not self._shared.is_inherited

    def close_connection(self, connection: Any) -> None:
        if self._shared.is_inherited:
            return
        try:
            super().close_connection(connection)
        finally:
            if self._hub is not None:
                self._hub.remove(self._shared.inbox.socket)
            self._shared.close()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        end = None if timeout is None else time.monotonic() + timeout
        while not self._shared.inbox.run_one(
            None if end is None else max(0, end - time.monotonic())
        ):
            pass

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self._shared.inbox.socket, self._shared.inbox.run_all)


# kombu has no entry points, and `celery report` and Flower look the scheme of `broker_url` up.
TRANSPORT_ALIASES.setdefault("kvorum", "kvorum.integrations.celery:Transport")
