"""Reads the `LOCATION` and the `OPTIONS` of a cache, also if they were written for Redis."""

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from django.utils.module_loading import import_string

from kvorum.errors import InvalidArgument
from kvorum.integrations._cache_store import dump, load

type Location = str | os.PathLike[str] | Sequence[str]

_OPTIONS: Final = (
    *("call_timeout", "consistency", "history", "ignore_errors", "login_fields", "max_size"),
    *("near_cache", "prefix", "serializer", "session_consistency", "store_namespace", "tls"),
    *("token", "user_field"),
)

CULLING: Final = ("MAX_ENTRIES", "CULL_FREQUENCY")
"""Options of Django for caches that delete entries by number. Here, `max_size` does that."""

_REPLACEMENTS: Final = {
    ("ignore_exceptions",): 'write "ignore_errors"',
    ("socket_",): 'remove it. "call_timeout" limits the seconds of a whole call',
    ("serializer", "pickle_version", "compress"): (
        'write "serializer", with a class that has the methods dumps and loads'
    ),
    ("password", "username", "credential_provider"): 'write "token", with a token of kvorum',
    ("ssl",): 'write "tls", with the path of the CA',
    ("db",): 'write "prefix", which keeps the entries of caches apart',
    ("sentinel", "master_"): "remove it, and name all nodes in LOCATION",
    ("client_", "redis_client_", "connection_", "close_connection", "pool_", "parser_"): (
        "remove it, because all threads of a process share one connection"
    ),
    ("max_connections", "health_check_", "retry", "protocol", "decode_", "encoding", "lib_"): (
        "remove it, because kvorum manages its connections and its retries itself"
    ),
}
"""For options of django-redis and of Django's Redis backend, by their beginnings in lower case."""


def check_names(options: Iterable[str]) -> None:
    """Raise an error with the replacement of each option that the cache does not have."""
    if unknown := [name for name in options if name not in (*_OPTIONS, *CULLING)]:
        problems = "".join(f"\n  {name}: {_advice(name)}" for name in unknown)
        raise InvalidArgument(f"KvorumCache does not have these OPTIONS:{problems}")


def _advice(name: str) -> str:
    for beginnings, replacement in _REPLACEMENTS.items():
        if str(name).lower().startswith(beginnings):
            return replacement
    return f"remove it, or use one of {', '.join(_OPTIONS)}"


def target_of(location: Location) -> str | os.PathLike[str]:
    """Join a list of nodes to one target. Redis has such a list for its primary and replicas."""
    if isinstance(location, str | os.PathLike):
        return location
    if len(location) < 2:
        return location[0] if location else ""
    nodes = [one.removeprefix("kvorum://").partition("/") for one in location]
    paths = {path.rstrip("/") for _, _, path in nodes}
    if len(paths) > 1 or not all(
        host.strip(".") and not host.endswith(":") for host, _, _ in nodes
    ):
        raise InvalidArgument(
            "a list as LOCATION must name the nodes of one cluster, all with the same namespace,"
            ' as in ["kvorum://h1:7100", "kvorum://h2:7100"]'
        )
    return f"kvorum://{','.join(host for host, _, _ in nodes)}/{paths.pop()}".rstrip("/")


class Serializer(NamedTuple):
    dump: Callable[[Any], bytes]
    load: Callable[[bytes], Any]


def serializer_of(option: Any) -> Serializer:
    """Like Django's Redis backend, accept an object, its class, or the import path of either."""
    if option is None:
        return Serializer(dump, load)
    given = import_string(option) if isinstance(option, str) else option
    try:
        serializer = given() if callable(given) else given
    except TypeError as error:  # The classes of django-redis need their options.
        raise InvalidArgument(
            f'the "serializer" of a cache is created without arguments ({error}): give an object'
            " instead of its class, such as JSONSerializer({})"
        ) from error
    if not (hasattr(serializer, "dumps") and hasattr(serializer, "loads")):
        raise InvalidArgument('the "serializer" of a cache needs the methods dumps and loads')

    def dump_as_bytes(value: Any) -> bytes:
        # Serializers for Redis return text, and integers so that the server can increment them.
        data = serializer.dumps(value)
        return str(data).encode() if isinstance(data, str | int | float) else bytes(data)

    return Serializer(dump_as_bytes, serializer.loads)
