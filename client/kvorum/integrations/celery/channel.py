"""`Channel`: the operations of AMQP that kombu needs.

A queue is a `Queue` of jobs, unless it is *temporary*, like Celery's queues for broadcasts, replies
and events (listeners.py). A temporary queue has `auto_delete`. In addition, it expires, is bound to
a fanout exchange, or is exclusive and bound to a topic exchange.

The program calls a channel from one thread or from greenlets. Messages arrive in the event loop of
the store, and reach the program through the `Inbox` of the connection.
"""

import re
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NoReturn

from amqp.protocol import queue_declare_ok_t
from celery.exceptions import ImproperlyConfigured
from celery.worker import state
from kombu import serialization, uuid
from kombu.transport import virtual
from kombu.utils import json
from kombu.utils.functional import maybe_list

from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.connection import Connection
from kvorum.integrations.celery.jobs import Delivery, Ending, Jobs
from kvorum.integrations.celery.listeners import Listener
from kvorum.integrations.celery.revocations import load_revocations, revoke
from kvorum.integrations.celery.routing import LISTENER_SECONDS, Binding
from kvorum.integrations.celery.settings import call_timeout, for_worker, value_of
from kvorum.kv import KV
from kvorum.patterns import HeldJob
from kvorum.patterns.sync import Queue

_LIMITS_OF_QUEUES: Final = ("expires", "message_ttl", "max_length", "max_length_bytes")


@dataclass(slots=True)
class _Subscription:
    queue: str
    callback: Callable[[Any], object]
    no_ack: bool
    listening: Future[None] | None = None
    """The task that receives the messages of a temporary queue."""


class Channel(virtual.Channel):  # type: ignore[misc]  # kombu has no types
    supports_fanout = True

    def __init__(self, connection: Any, shared: Connection) -> None:
        super().__init__(connection)
        self._shared = shared
        self._settings = shared.settings
        given = connection.client.transport_options
        lease = value_of(given.get("lease", 60))
        self._jobs = Jobs(self._settings, lease, given.get("max_attempts", 10))
        self._feeding: Future[None] | None = None
        self._uses_jobs = False
        self._limit: int | None = None
        self._subscriptions: dict[str, _Subscription] = {}
        self._arriving: dict[HeldJob[str], Delivery] = {}
        """The jobs in the inbox. A thread that removes one must deliver or release it."""
        self._held: dict[str, HeldJob[str]] = {}
        """The jobs that the program has, by their delivery tags."""
        self._listeners = shared.listeners
        self._auto_deleted = shared.auto_deleted

    # Queues and bindings

    def exchange_declare(
        self, exchange: str | None = None, type: str = "direct", *rest: Any, **options: Any
    ) -> None:
        if (type or "direct") not in self.exchange_types:
            _refuse(f"exchanges of the type {type!r}", "use direct, topic or fanout")
        super().exchange_declare(exchange, type, *rest, **options)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        given = {name: value for name, value in options.items() if value is not None}
        return arguments | {f"x-{name.replace('_', '-')}": value for name, value in given.items()}

    def queue_declare(
        self,
        queue: str | None = None,
        passive: bool = False,
        *,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        """Only a passive declaration counts the messages, because that reads the whole queue."""
        queue = queue or f"amq.gen-{uuid()}"
        if passive:
            return queue_declare_ok_t(queue, self._size(queue), 0)
        used = [
            name for name in _LIMITS_OF_QUEUES if f"x-{name.replace('_', '-')}" in (arguments or ())
        ]
        if auto_delete and "expires" in used:
            self._listeners.setdefault(queue, Listener())
        elif used:
            _refuse(
                f"{used[0]} for the queue {queue!r}",
                "remove it, and leave control_queue_durable and event_queue_durable off",
            )
        elif auto_delete:
            self._auto_deleted[queue] = {"fanout", "topic"} if exclusive else {"fanout"}
        return queue_declare_ok_t(queue, None, 0)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *_: Any, **__: Any
    ) -> None:
        exchange, store, key_of = exchange or "amq.direct", self._settings.store, self._settings.key
        kind = self.typeof(exchange)
        pattern = rf"{re.escape(routing_key)}\Z"
        if kind.type != "direct":
            pattern = kind.key_to_pattern(routing_key) if kind.type == "topic" else ""
        key = key_of("binding", exchange, queue, routing_key)
        if kind.type in self._auto_deleted.get(queue, ()):
            self._listeners.setdefault(queue, Listener())
        if (listener := self._listeners.get(queue)) is None:
            self._keep_binding(key, Binding(pattern, queue=queue))
        elif kind.type == "fanout":
            messages = key_of("message", "exchange", exchange)
            binding = Binding("", key=messages)
            # A worker binds again after a reply has failed. Another error would restart its
            # consumer, which returns the running tasks.
            with for_worker(exchange.endswith(".pidbox")):
                since = self._keep_binding(key_of("binding", exchange, ""), binding)
            listener.since.setdefault(messages, since)
        elif key not in listener.bindings:
            messages = key_of("message", "queue", queue)
            binding = Binding(pattern, key=messages)
            binds = store.atomic().put(key, binding, ttl=LISTENER_SECONDS, type=Binding)
            listener.since.setdefault(messages, binds.commit(timeout=call_timeout()).revision)
            listener.bindings[key] = binding

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *_: Any, **__: Any
    ) -> None:
        key = self._settings.key("binding", exchange or "amq.direct", queue, routing_key)
        if listener := self._listeners.get(queue):
            listener.bindings.pop(key, None)
        self._settings.store.delete(key)

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> None:
        if queue in self._listeners:
            self._forget_listener(queue)
        elif not (if_empty and self._size(queue)):
            for entry in self._settings.store.list(self._settings.key("binding", ""), type=Binding):
                if entry.value.queue == queue:
                    self._settings.store.delete(entry.key)
            self._purge(queue)

    def after_reply_message_received(self, queue: str) -> None:
        if queue in self._auto_deleted:  # A listener has ended together with its consumer.
            self.queue_delete(queue)

    def exchange_delete(self, exchange: str, *_: Any, **__: Any) -> None:
        self._settings.store.delete_range(self._settings.key("binding", exchange, ""))
        self.state.exchanges.pop(exchange, None)

    def _size(self, queue: str) -> int:
        return self._queue(queue).statistics().waiting

    def _purge(self, queue: str) -> int:
        return self._queue(queue).purge()

    def _queue(self, queue: str) -> Queue[str]:
        return Queue(self._settings.store, self._settings.queue_name(queue), type="text")

    def _keep_binding(self, key: str, binding: Binding) -> int:
        """Store a lasting binding, which usually exists. Return a revision that has it."""
        store = self._settings.store
        result = store.atomic().get(key, type=Binding).commit(timeout=call_timeout())
        if result.results[0] is None or result.results[0].value != binding:
            result = store.atomic().put(key, binding, type=Binding).commit(timeout=call_timeout())
        return result.revision

    def _forget_listener(self, queue: str) -> None:
        if listener := self._listeners.pop(queue, None):
            with suppress(*STORE_IS_AWAY):  # The bindings expire.
                for key in listener.bindings:
                    self._settings.store.delete(key)

    # Publishing

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any
    ) -> None:
        if not exchange and routing_key in self._listeners:
            _refuse(f"tasks in the temporary queue {routing_key!r}", "remove its expires")
        if exchange.endswith(".pidbox") and self.typeof(exchange).type == "fanout":
            self._note_command(message)
        properties = message["properties"]
        properties["body_encoding"] = None  # The properties can be those of a received message.
        if not isinstance(message["body"], str):  # Text stays readable, for example in the console.
            message["body"], properties["body_encoding"] = self.encode_body(
                message["body"], "base64"
            )
        properties["delivery_tag"] = uuid()
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        rank = min(max(int(properties["priority"] or 0), self.min_priority), self.max_priority)
        self._shared.router.publish(message, exchange, routing_key, rank)

    def _note_command(self, message: dict[str, Any]) -> None:
        kind = message["content-type"]
        command = serialization.loads(message["body"], kind, message["content-encoding"], [kind])
        if command["method"] == "revoke" and not (command["destination"] or command["pattern"]):
            revoke(self._settings, map(str, maybe_list(command["arguments"]["task_id"]) or ()))

    # Consuming

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        self._limit = prefetch_count or None
        if self._feeding is not None:
            self._configure()

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_: Any,
    ) -> None:
        subscription, inbox = _Subscription(queue, callback, no_ack), self._shared.inbox
        if (listener := self._listeners.get(queue)) is not None:
            if not listener.since:
                _refuse_temporary(queue)
            self._subscriptions[consumer_tag] = subscription

            def receive(text: str) -> None:
                inbox.put(partial(self._deliver_text, consumer_tag, text))

            subscription.listening = self._start(lambda kv: listener.listen(kv, receive))
            return
        if self._feeding is None:
            load_revocations(self._settings)
        self._subscriptions[consumer_tag] = subscription
        self._configure()
        if self._feeding is None:

            async def arrive(delivery: Delivery) -> None:
                self._arriving[delivery.job] = delivery
                if self._subscription_of(delivery.queue) is not None:
                    inbox.put(partial(self._deliver_job, delivery.job))
                elif self._arriving.pop(delivery.job, None):  # It was cancelled meanwhile.
                    await self._jobs.end(delivery.job, "release")

            self._feeding = self._start(lambda kv: self._jobs.feed(kv, arrive))

    def basic_cancel(self, consumer_tag: str) -> None:
        subscription = self._subscriptions.pop(consumer_tag, None)
        if subscription is None or self._shared.is_inherited:
            return
        if subscription.listening is not None:
            subscription.listening.cancel()
            self._forget_listener(subscription.queue)
            return
        self._configure()
        for job, delivery in list(self._arriving.items()):
            is_cancelled = self._subscription_of(delivery.queue) is None
            if is_cancelled and self._arriving.pop(job, None) is not None:
                self._end("release", job)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if queue in self._listeners:
            _refuse_temporary(queue)
        self._uses_jobs = True
        delivery = self._settings.store.run(lambda kv: self._jobs.take(kv, queue))
        return None if delivery is None else self._hold(delivery, no_ack=no_ack)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if multiple:
            _refuse("acknowledging several messages at once", "acknowledge each one")
        if job := self._held.pop(delivery_tag, None):
            self._end("finish", job)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if job := self._held.pop(delivery_tag, None):
            self._end("requeue" if requeue else "reject", job)

    def basic_recover(self, requeue: bool = False) -> None:
        while self._held:
            self._end("release", self._held.popitem()[1])

    def close(self) -> None:
        """Return the jobs that were not acknowledged. This uses none of their attempts."""
        try:
            if not (self.closed or self._shared.is_inherited):
                for tag in list(self._subscriptions):
                    self.basic_cancel(tag)
                if self._uses_jobs:
                    self._held.clear()
                    self._settings.store.run(lambda _: self._jobs.close())
        finally:
            super().close()

    def _subscription_of(self, queue: str) -> _Subscription | None:
        return next((one for one in list(self._subscriptions.values()) if one.queue == queue), None)

    def _configure(self) -> None:
        self._uses_jobs = True
        queues = {one.queue: None for one in self._subscriptions.values() if one.listening is None}
        self._settings.store.run(lambda kv: self._jobs.configure(kv, list(queues), self._limit))

    def _start(self, work: Callable[[KV], Awaitable[None]]) -> Future[None]:
        """Run a function in the event loop. The thread of the program raises its error."""
        inbox = self._shared.inbox

        async def reporting(kv: KV) -> None:
            try:
                await work(kv)
            except Exception as error:  # noqa: BLE001 - it is raised again
                inbox.put(partial(_raise, error))

        return self._settings.store.submit(reporting)

    def _end(self, ending: Ending, job: HeldJob[str]) -> None:
        """End an attempt in the background, so that the worker does not wait for the store."""
        self._settings.store.submit(lambda _: self._jobs.end(job, ending))

    def _hold(self, delivery: Delivery, *, no_ack: bool) -> Any:
        tag = delivery.message["properties"]["delivery_tag"] = uuid()
        self._held[tag] = delivery.job
        if delivery.is_revoked:
            state.merge_revoked([delivery.message["headers"]["id"]])
        if no_ack:
            self.basic_ack(tag)
        return self.Message(delivery.message, channel=self)

    def _deliver_job(self, job: HeldJob[str]) -> bool:
        if (delivery := self._arriving.pop(job, None)) is None:
            return False
        if (subscription := self._subscription_of(delivery.queue)) is None:
            self._end("release", job)
            return False
        subscription.callback(self._hold(delivery, no_ack=subscription.no_ack))
        return True

    def _deliver_text(self, consumer_tag: str, text: str) -> bool:
        if subscription := self._subscriptions.get(consumer_tag):
            subscription.callback(self.Message(json.loads(text), channel=self))
        return subscription is not None


def _raise(error: Exception) -> NoReturn:
    raise error


def _refuse(what: str, advice: str) -> NoReturn:
    raise ImproperlyConfigured(f"kvorum does not support {what}: {advice}")


def _refuse_temporary(queue: str) -> NoReturn:
    _refuse(
        f"this use of the temporary queue {queue!r}",
        'consume it from an exchange. Instead of result_backend = "rpc://", use "kvorum://..."',
    )
