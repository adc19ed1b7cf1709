"""The prefixes of keys, indexes and rate limits that a role needs to use a pattern.

A pattern that gets a new kind of key needs a change here. tests/patterns/common/test_permissions.py
uses each pattern with nothing but these prefixes.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum import keys
from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.arguments import check_text


def _checked(name: str) -> str:
    return keys.check_name(name, "this pattern")


def _counter(name: str) -> str:
    """Return the part of the key for a counter that is named as `NAME` or `NAME:OF`."""
    name, separator, of = name.partition(keys.SEPARATOR)
    return _checked(name) + separator + (of and keys.escape(of))


@dataclass(frozen=True, slots=True)
class _Kind:
    prefixes: tuple[str, ...]
    """`{}` stands for the name."""
    in_key: Callable[[str], str] = _checked
    """How the pattern writes its name into a key."""
    default_name: str = ""


_KINDS: Final = {
    "cache": _Kind(("cache:{}:",)),
    "chunked": _Kind(("chunked:{}", "chunked-write:{}", "chunk:{}:"), keys.escape),
    "collection": _Kind(("{}:", "collection:{}")),
    "counter": _Kind(("counter:{}",), _counter),
    "django_tasks": _Kind(("queue:{}.", "queue.{}.", "{}:"), default_name="tasks"),
    "election": _Kind(("election:{}:",), keys.escape),
    "expiring": _Kind(("expiring:{}:",)),
    "flags": _Kind(("{}:",), default_name="flag"),
    "lock": _Kind(("lock:{}:",), keys.escape),
    "queue": _Kind(("queue:{}:", "queue.{}")),
    "rate_limiter": _Kind(("rate_limit:{}:",)),
    "semaphore": _Kind(("semaphore:{}:",), keys.escape),
    "sessions": _Kind(("{}:", "{}.user"), default_name="session"),
    "sharded_counter": _Kind(("sharded_counter:{}:",)),
}

KINDS: Final = tuple(_KINDS)
"""The kinds of patterns that `prefixes` accepts."""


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
