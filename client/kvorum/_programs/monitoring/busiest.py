"""Adds up the samples of all nodes, and selects the busiest keys, prefixes and clients."""

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from kvorum.errors import KvorumError, PermissionDenied

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin, Survey
    from kvorumpb.v1.cluster_pb2 import SampleCallsResponse

TABLES: Final = ("keys", "prefixes", "clients")
"""Fields of the message SampleCallsResponse."""

_LONG_PATH: Final = re.compile(r"[A-Za-z0-9_+=%/-]{20,}")
_NAMES: Final = re.compile(r"(([a-z0-9]*([A-Z][a-z]+)*[0-9]*|[A-Z0-9]+)([/_-]|$))*")
"""The beginning of a path that consists of names, such as `/app/EU/maxSize2/`."""
_LONG_WORD: Final = re.compile(r"[A-Za-z0-9_+=%-]{20,}")
_PLAIN_WORDS: Final = re.compile(r"([a-z]{1,15}[_-])+[a-z]{0,15}[0-9]{0,6}")


@dataclass(frozen=True, slots=True, eq=False)
class Row:
    namespace: str | None
    """None for a client."""
    name: str
    calls_per_second: float
    bytes_per_second: float
    main_client: str
    main_client_share: float
    """Its part of the calls, from 0 to 1."""


@dataclass(slots=True)
class Busiest:
    tables: dict[str, list[Row]] = field(default_factory=dict)
    """The rows of each of TABLES."""
    problems: dict[str, str] = field(default_factory=dict)
    """Why a node has given no sample, by its name."""
    is_denied: bool = False


async def find_busiest(
    admin: ClusterAdmin, survey: Survey, seconds: float, *, rows: int, full_keys: bool
) -> Busiest:
    """Let the nodes that have answered the survey sample their calls. Never raises their errors."""
    busiest = Busiest()
    samples: list[SampleCallsResponse] = []

    async def ask(address: str, node: str) -> None:
        try:
            samples.append(await admin.sample_calls(address, seconds))
        except PermissionDenied:
            busiest.is_denied = True
        except KvorumError as error:
            busiest.problems[node] = str(error)

    await asyncio.gather(*(ask(address, one.name) for address, one in survey.answers.items()))
    for table in TABLES:
        added = _add_up(samples, table, is_full=full_keys or table == "clients")
        busiest.tables[table] = _ranked(added)[:rows]
    return busiest


def without_tokens(key: str) -> str:
    """Shorten the parts of a key that look like tokens. Their beginnings can still be listed."""
    key = _LONG_PATH.sub(lambda path: _without_base64(path[0]), key)
    return _LONG_WORD.sub(
        lambda word: word[0] if _PLAIN_WORDS.fullmatch(word[0]) else word[0][:6] + "...", key
    )


def _without_base64(path: str) -> str:
    """Base64 contains slashes as a path does, but its parts are no names."""
    token = _NAMES.sub("", path, count=1)
    # The beginning of a token can look like a name, so its rest can be short.
    is_base64 = "/" in path and len(token) > 12
    return path.removesuffix(token[6:]) + "..." if is_base64 else path


def _add_up(samples: Iterable[SampleCallsResponse], table: str, *, is_full: bool) -> list[Row]:
    parts = defaultdict(list)
    for sample in samples:
        for one in getattr(sample, table):
            parts[one.namespace, one.name].append((one, sample.seconds))
    rows = []
    for (namespace, name), found in parts.items():
        calls = sum(one.calls / seconds for one, seconds in found)
        size = sum(one.size_bytes / seconds for one, seconds in found)
        most, client = max(
            (one.main_client_calls / seconds, one.main_client) for one, seconds in found
        )
        text = name.decode(errors="backslashreplace")
        text = text if is_full else without_tokens(text)
        rows.append(Row(namespace or None, text, calls, size, client, most / calls))
    return rows


def _ranked(rows: list[Row]) -> list[Row]:
    """Take the row with the most calls and the row with the most bytes in turns."""
    by_calls = sorted(rows, key=lambda row: -row.calls_per_second)
    by_bytes = sorted(rows, key=lambda row: -row.bytes_per_second)
    pairs = zip(by_calls, by_bytes, strict=True)
    return list(dict.fromkeys(row for pair in pairs for row in pair))
