"""The prefixes of keys, indexes and rate limits that a role needs to use a pattern.

Each prefix also says which of its records only the pattern may write. A pattern that gets a new
kind of key needs a change here. tests/patterns/common/test_permissions.py uses each pattern with
nothing but these prefixes.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from kvorum import keys
from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.arguments import check_text
from kvorum.patterns.stream.layout import in_key


def _checked(name: str) -> str:
    return keys.check_name(name, "this pattern")


def _counter(name: str) -> str:
    """Return the part of the key for a counter that is named as `NAME` or `NAME:OF`."""
    name, separator, of = name.partition(keys.SEPARATOR)
    return _checked(name) + separator + (of and keys.escape(of))


@dataclass(frozen=True, slots=True)
class Parts:
    """The records below a prefix that change together with others. Only the pattern may write them.

    The rules are strict, because programs can have keys such as `lock:door:1`. A key that only
    resembles those of a pattern remains an ordinary key.
    """

    rest: str = ""
    """A regular expression for the rest of the key."""
    expire: bool = False
    """Whether each of them has a TTL."""
    may_be_deleted: bool = False


@dataclass(frozen=True, slots=True)
class _Kind:
    prefixes: Mapping[str, Parts | None]
    """`{}` stands for the name. None: the prefix has only indexes, rate limits, or records that are
    complete by themselves."""
    in_key: Callable[[str], str] = _checked
    """How the pattern writes its name into a key."""
    default_name: str = ""


_ID: Final = "[0-9a-f]{16}"
_PLACE: Final = "(?:place|hold):(?:ready|later|running)(?::[^:]+){3}"
_SESSION_ID: Final = "[A-Za-z0-9_-]{16}"
_HASH: Final = "[0-9a-f]{64}"
_SESSION: Final = Parts(
    f"{_SESSION_ID}:(?:data|end|refreshed|tokens|life:{_HASH})|retired:(?:{_SESSION_ID}|{_HASH})",
    expire=True,
    may_be_deleted=True,  # This can only end a session.
)

_KINDS: Final = {
    # Without its record, a tag has its first generation again, which revives invalidated entries.
    "cache": _Kind({"cache:{}:": Parts("t:[^:]+")}),
    "channels": _Kind({"channels:{}:": None}, keys.escape, default_name="asgi"),
    # Its queues and streams have the parts of "queue" and "stream".
    "celery": _Kind(
        dict.fromkeys(("queue:{}.", "queue.{}.", "stream:{}.", "{}:")), default_name="celery"
    ),
    "chunked": _Kind(
        {
            "chunked:{}": Parts(),
            "chunked-write:{}": Parts(),
            "chunk:{}:": Parts("[a-s][0-9]+:[a-s][0-9]+"),
        },
        keys.escape,
    ),
    "collection": _Kind({"{}:": None, "collection:{}": Parts("|:progress|:conflict:.+")}),
    "counter": _Kind({"counter:{}": None}, _counter),
    # Its queues have the parts of "queue".
    "django_tasks": _Kind(dict.fromkeys(("queue:{}.", "queue.{}.", "{}:")), default_name="tasks"),
    "election": _Kind({"election:{}:": Parts("[^:]+", expire=True)}, keys.escape),
    "expiring": _Kind({"expiring:{}:": None}),
    "flags": _Kind({"{}:": None}, default_name="flag"),
    "lock": _Kind({"lock:{}:": Parts(_ID, expire=True)}, keys.escape),
    "queue": _Kind(
        {"queue:{}:": Parts(f"(?:job|dead|next|{_PLACE}):(?P<job>{_ID})"), "queue.{}": None}
    ),
    "rate_limiter": _Kind({"rate_limit:{}:": None}),
    "semaphore": _Kind({"semaphore:{}:": Parts(f"{_ID}:[0-9]+", expire=True)}, keys.escape),
    "sessions": _Kind({"{}:": _SESSION, "{}.user": None}, default_name="session"),
    "sharded_counter": _Kind({"sharded_counter:{}:": None}),
    "stream": _Kind({"stream:{}:": Parts(r"\{[0-9a-f]{8}\}:(?:[0-9]{19}|owner|state)")}, in_key),
}

KINDS: Final = tuple(_KINDS)
"""The kinds of patterns that `prefixes` accepts."""

PARTS: Final = tuple(
    (name, prefix, parts)
    for name, kind in _KINDS.items()
    for prefix, parts in kind.prefixes.items()
    if parts is not None
)
"""The kind, the prefix and the parts of each pattern that has some. The console protects them."""


def prefixes(pattern: str) -> list[str]:
    """Return the prefixes that a role needs for a pattern, for `AccessAdmin.put_role`.

        prefixes("queue:mails")       Queue(kv, "mails")
        prefixes("lock:invoice:7")    Lock(kv, "invoice:7"), but not "invoice:70"
        prefixes("lock:invoice:*")    all locks whose name begins with "invoice:"
        prefixes("flags")             FeatureFlags(kv), with its default name

    A prefix without a final colon also covers longer names. `counter:views` includes the counter
    `views2`, while `counter:views:*` includes only the counters of `views` that have `of`.
    `queue:mails` includes the index of job keys of the queue `mails2`, but not its jobs. The same
    holds for the catalog of a collection and the head of chunked data.

    Raises `InvalidArgument` for an unknown kind, or a name that the pattern does not accept.
    """
    kind_name, separator, name = check_text("the pattern", pattern).partition(keys.SEPARATOR)
    if (kind := _KINDS.get(kind_name)) is None:
        raise InvalidArgument(
            f"there is no pattern {kind_name!r}: write KIND:NAME, where KIND is one of "
            f"{', '.join(KINDS)}"
        )
    if not (name := name if separator else kind.default_name):
        raise InvalidArgument(f"{pattern!r} lacks a name: write {kind_name}:NAME")
    if "*" in name[:-1]:
        raise InvalidArgument(f"in {pattern!r}, * is only possible at the end")
    if not name.endswith("*"):
        return [prefix.format(kind.in_key(name)) for prefix in kind.prefixes]
    areas = [prefix.partition("{}")[0] for prefix in kind.prefixes]
    if not all(areas):
        raise InvalidArgument(
            f"{pattern!r} would include the keys of other patterns: write the complete name"
        )
    beginning = name[:-1] and kind.in_key(name[:-1])
    return [area + beginning for area in areas]
