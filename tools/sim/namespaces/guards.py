"""The guards of namespaces, and their replacements for mutants.py."""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final

from kvorum_node.group.driver import Driver
from kvorum_node.group.group import Group
from kvorum_node.group.snapshots.received_files import ReceivedFiles
from kvorum_node.machine.documents import Document
from kvorum_node.namespaces import balancer, changes, reports
from kvorum_node.namespaces.balancer import Balancer
from kvorum_node.namespaces.gate import Gate
from kvorum_node.namespaces.hosting import Hosting
from kvorum_node.namespaces.placement import Move, Nodes
from kvorum_node.namespaces.room import Rooms
from kvorum_node.namespaces.router import Router
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import GroupId
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueGroup, DropNamespace, GroupReport

_run_hosting: Final = Hosting.run
_step: Final = Driver._step
_drop: Final = changes.drop
_replace: Final = Document.replace
_begin: Final = balancer._begin
_continue: Final = balancer._continue
_run_balancer: Final = Balancer.run
_report_of: Final = reports._report_of
_size_of: Final = Rooms.size_of


async def _skip(*_: object) -> None:
    pass


# Replicas on a node.


async def _host_without_a_flush(hosting: Hosting) -> None:
    driver = hosting._driver
    vars(hosting)["_driver"] = SimpleNamespace(
        flush_state=_skip, create_groups=driver.create_groups, delete_group=driver.delete_group
    )
    await _run_hosting(hosting)


def _step_for_any_member(driver: Driver, group: Group, message: Message) -> None:
    _step(driver, group, replace(message, recipient=group.raft.node))


def _serve_with_any_replica(router: Router, group: GroupId) -> bool:
    return group in router._replicas


# The namespace map.


def _drop_and_free_the_ids(namespace_map: Catalogue, request: DropNamespace) -> None:
    _drop(namespace_map, request)
    groups = [group.id for namespace in namespace_map.namespaces for group in namespace.groups]
    namespace_map.last_group = max(groups, default=0)


def _replace_any_version(document: Document, previous_version: int, data: bytes) -> bool:
    del previous_version
    return _replace(document, document._version, data)


# Moves.


def _begin_without_a_generation(entry: CatalogueGroup, move: Move) -> None:
    """Only a founder gets its old ID. Other IDs must increase, or no leader would add them."""
    _begin(entry, move)
    if move.target is not None and move.target in entry.founders:
        entry.joining[-1] = move.target


def _leave_at_the_beginning(entry: CatalogueGroup, move: Move) -> None:
    _begin(entry, move)
    if entry.replaced:
        entry.active.remove(entry.replaced)
        entry.leaving.append(entry.replaced)
        entry.replaced = 0


def _continue_with(
    field: str, value: Callable[[GroupReport], object]
) -> Callable[[CatalogueGroup, GroupReport, Nodes], None]:
    """A balancer for which a field of each report has `value(report)`."""

    def continued(entry: CatalogueGroup, report: GroupReport, nodes: Nodes) -> None:
        fields: dict[str, Any] = {
            name: getattr(report, name) for name in ("members", "voters", "last_member")
        }
        fields[field] = value(report)
        _continue(entry, GroupReport(**fields), nodes)

    return continued


def _report_the_newest_members(group: Group, awaited: list[int] | None) -> GroupReport:
    report, newest = _report_of(group, awaited), group.raft.configuration
    report.members[:], report.voters[:] = sorted(newest.members), sorted(newest.voters)
    return report


async def _balance_without_rebuilding(self: Balancer) -> None:
    self._rebuild_after_seconds = 0
    await _run_balancer(self)


def _size_as_empty(*_: object) -> int:
    return 0


def _size_twice(rooms: Rooms, group: int) -> int:
    return 2 * _size_of(rooms, group)


GUARDS: Final = (
    (
        "host-without-a-flush",
        "a node acts only on a namespace map that is durable",
        Hosting,
        "run",
        _host_without_a_flush,
    ),
    (
        "keep-the-databases",
        "a replica that is moved or dropped leaves nothing on the disk",
        ReceivedFiles,
        "delete_group",
        _skip,
    ),
    (
        "step-for-an-earlier-member",
        "messages for an earlier member ID of a node are dropped",
        Driver,
        "_step",
        _step_for_any_member,
    ),
    (
        "serve-while-joining",
        "a replica that joins or was removed serves no clients",
        Router,
        "serves",
        _serve_with_any_replica,
    ),
    (
        "not-found-in-an-old-namespace-map",
        "a node gets the newest namespace map before it says that a namespace does not exist",
        Gate,
        "_get_newest_map",
        _skip,
    ),
    (
        "reuse-group-ids",
        "the ID of a dropped group is never used again",
        changes,
        "drop",
        _drop_and_free_the_ids,
    ),
    (
        "replace-any-namespace-map",
        "SetCatalogue fails if the namespace map has changed since it was read",
        Document,
        "replace",
        _replace_any_version,
    ),
    (
        "reuse-member-ids",
        "a node that returns to a group has a new generation",
        balancer,
        "_begin",
        _begin_without_a_generation,
    ),
    (
        "leave-at-the-beginning",
        "the old replica stays until the new one is active",
        balancer,
        "_begin",
        _leave_at_the_beginning,
    ),
    (
        "leave-before-the-new-one-votes",
        "a new replica is active when it votes, not when it is a learner",
        balancer,
        "_continue",
        _continue_with("voters", lambda report: report.members),
    ),
    (
        "delete-before-the-removal",
        "a leaving replica is listed until its removal is committed",
        balancer,
        "_continue",
        _continue_with("members", lambda _: ()),
    ),
    (
        "report-uncommitted-members",
        "a report has the committed configuration",
        reports,
        "_report_of",
        _report_the_newest_members,
    ),
    (
        "never-rebuild",
        "the replicas of a node that stays down are rebuilt",
        Balancer,
        "run",
        _balance_without_rebuilding,
    ),
    (
        "move-what-does-not-fit",
        "a replica moves only to a node that has room for it",
        Rooms,
        "size_of",
        _size_as_empty,
    ),
    (
        "wait-although-it-fits",
        "a repair waits only if no node has room for it",
        Rooms,
        "size_of",
        _size_twice,
    ),
)
"""The arguments of Mutant."""
