"""The choices that a program has, and the combinations of them that `make test` runs."""

import zlib
from itertools import product
from typing import Any, NamedTuple

KINDS = ("memory", "owner", "guest", "heir", "cluster", "follower")
"""An heir is a guest that has become the owner. `follower` can reach only one follower."""
NAMESPACES = ("default", "named", "partitioned")
APIS = ("async", "blocking")


class Combination(NamedTuple):
    kind: str
    namespace: str
    api: str

    def __str__(self) -> str:
        return "-".join(self)

    @property
    def is_partitioned(self) -> bool:
        return self.namespace == "partitioned"


ALL = [Combination(*choices) for choices in product(KINDS, NAMESPACES, APIS)]

BASIC_SCENARIOS = (
    "records.put_get_delete",
    "records.conditions",
    "lists.pages_in_both_directions",
    "watches.changes_as_they_happen",
    "partitions.each_key_is_in_its_partition",
)


def name_of(scenario: Any) -> str:
    """Return a name such as "records.add"."""
    return f"{scenario.__module__.rpartition('.')[2]}.{scenario.__name__.removeprefix('test_')}"


def selection(scenario: str) -> list[Combination]:
    """Return the combinations with which `make test` runs a scenario.

    The basic scenarios get 18 combinations, which contain every pair of choices. Each other
    scenario gets three of these: a store of its own process, a shared directory and a cluster,
    each with another namespace.
    """
    shift, half = divmod(zlib.crc32(scenario.encode()) % 6, 2)
    return [
        Combination(kind, namespace, APIS[(row + column) % 2])
        for row, kind in enumerate(KINDS)
        for column, namespace in enumerate(NAMESPACES)
        if scenario in BASIC_SCENARIOS or (column, row % 2) == ((row // 2 + shift) % 3, half)
    ]
