"""The URL and the options of a broker or a result backend, and the store that they name.

queue:PREFIX.QUEUE:...            the tasks of a queue
PREFIX:binding:EXCHANGE:...       routing.py
PREFIX:message:...                listeners.py
PREFIX:revoked:ID, PREFIX:eta:ID  revocations.py
PREFIX:result:ID, PREFIX:group:ID backend.py
PREFIX:chord:ID:...               chords.py, together with the stream PREFIX.chord.ID
"""

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from celery import current_app, current_task
from celery.exceptions import ImproperlyConfigured

from kvorum import keys, limits
from kvorum.errors import InvalidArgument
from kvorum.integrations.shared_store import identity_of, shared_store
from kvorum.sync import SyncKV

SCHEME: Final = "kvorum://"

_STORE_OPTIONS: Final = (
    "target",
    "namespace",
    "tls",
    "token",
    "history",
    "timeout",
    "circuit_breaker",
)
_SOCKET_TIMEOUTS: Final = ("socket_timeout", "socket_connect_timeout")
"""Redis's names for `timeout`. Programs pass them in their code, for example for a health check."""
_DEFAULTS: Final = {"history": limits.DEFAULT_HISTORY_SECONDS, "circuit_breaker": True}
_ADVICE: Final = {
    "visibility_timeout": "remove it, because a worker keeps its tasks for as long as it lives",
    "global_keyprefix": "use 'prefix'",
    "priority_steps": "remove it, because each priority from 0 to 9 has its own place",
    "queue_order_strategy": "remove it, because the queues of a worker take turns",
    "polling_interval": "remove it, because workers do not poll",
}
_TASK_TIMEOUT_SECONDS: Final = 3600.0

_is_for_worker: Final = ContextVar("is_for_worker", default=False)


class _Shown(str):
    """The text that `inspect stats` and Flower show instead of the `value` of an option."""

    __slots__ = ("value",)
    value: object

    def __repr__(self) -> str:
        return repr(self.value)  # kombu has a pool for each repr of the options.


def presentable(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the same options for `Settings.of`, but fit for JSON, and with a hidden token."""
    shown = dict(options)
    for name in ("target", "tls", "token", "history", "lease"):
        value = options.get(name)
        if value and not isinstance(value, _Shown):
            shown[name] = _Shown("********" if name == "token" else value)
            shown[name].value = value
    return shown


def value_of(option: Any) -> Any:
    return option.value if isinstance(option, _Shown) else option


@dataclass(frozen=True, slots=True)
class Settings:
    """Where the keys of a Celery application are."""

    prefix: str
    store_arguments: Mapping[str, Any]

    @classmethod
    def of(
        cls, url: str | None, options: Mapping[str, Any], setting: str, others: tuple[str, ...] = ()
    ) -> Settings:
        """Read the `options` of a `setting`, except the `others`. Raises `ImproperlyConfigured`."""
        known = (*_STORE_OPTIONS, *_SOCKET_TIMEOUTS, "prefix", *others)
        for name in options:
            if name not in known:
                advice = _ADVICE.get(name, f"remove it, or use one of {', '.join(known)}")
                raise ImproperlyConfigured(f"kvorum has no option {name!r} in {setting}: {advice}")
        arguments = {name: value_of(options[name]) for name in _STORE_OPTIONS if name in options}
        if timeouts := [options[name] for name in _SOCKET_TIMEOUTS if options.get(name)]:
            arguments.setdefault("timeout", max(timeouts))
        if url and url != SCHEME:
            if "target" in arguments:
                raise ImproperlyConfigured(
                    f"{setting} has a target, so the URL must be only {SCHEME!r}"
                )
            arguments["target"] = url
        elif "target" not in arguments:
            arguments = {**_store_of_django(setting), **arguments}
        try:
            identity_of(arguments["target"], arguments.get("namespace"))
            prefix = keys.check_name(options.get("prefix", "celery"), "a prefix")
        except InvalidArgument as error:
            raise ImproperlyConfigured(f"the URL or {setting}: {error}") from None
        return cls(prefix, {**_DEFAULTS, **arguments})

    @property
    def store(self) -> SyncKV:
        return shared_store(**self.store_arguments)

    def key(self, kind: str, *parts: str) -> str:
        """Return a key. If the last part is empty, the result is a prefix."""
        return keys.SEPARATOR.join(
            (self.prefix, kind, *(one and keys.escape(one) for one in parts))
        )

    def queue_name(self, queue: str) -> str:
        """Return the name of a `Queue`, which can contain neither colons nor percent signs."""
        return f"{self.prefix}.{keys.escape(queue.replace('=', '=3D')).replace('%', '=')}"


def call_timeout() -> float | None:
    """Return the timeout for a call of the store.

    A running task waits through an outage. Otherwise its result, its retry or the rest of its chain
    would be lost. A task that a view calls like a function does not wait.
    """
    waits = _is_for_worker.get() or (current_task and current_app.current_worker_task)
    return _TASK_TIMEOUT_SECONDS if waits else None


def for_worker(is_worker: bool) -> AbstractContextManager[object]:
    """Let the calls of a block wait like a running task, if a worker makes them."""
    return _is_for_worker.set(is_worker)


def _store_of_django(setting: str) -> dict[str, Any]:
    if "DJANGO_SETTINGS_MODULE" not in os.environ:
        raise ImproperlyConfigured(
            f'the URL names no store: write "{SCHEME}h1,h2,h3", or set {setting} to '
            '{"target": "./data"}. A Django project can use its setting KVORUM instead'
        )
    from kvorum.integrations.django.project import store_arguments  # noqa: PLC0415 - optional

    return store_arguments()
