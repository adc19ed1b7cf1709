"""Options and messages about membership changes, for `kvorum member` and `kvorum cluster`."""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Final

import typer
from rich.markup import escape

from kvorum._programs.cli_base import console, namespace_view
from kvorum._programs.cli_base.transfer_view import Waiting, waiting
from kvorum.errors import KvorumError, MembershipChangeRefused

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin
    from kvorumpb.v1 import cluster_pb2

FORCE_HINT: Final = (
    "With --force, the change starts anyway. The cluster then needs a majority of the old voters"
    " and a majority of the new voters. Without both, it serves no requests, and you can neither"
    " undo this change nor make another one. If the missing voters never return, only `kvorum"
    " recover` helps: docs/operations/recovering-a-lost-quorum.md."
)
NOT_STARTED: Final = "waiting to be started"
_LOOK_SECONDS: Final = 3.0
"""How often a removal asks whether moves wait."""

ForceOption = Annotated[
    bool, typer.Option("--force", help="Make the change even if the cluster may lose its majority.")
]


def has_not_started(member: cluster_pb2.Member) -> bool:
    """Return whether a new member has never been started. `member` must come from the leader.

    The match index alone is not enough: a new leader also has a match index of 0 for a voter that
    is down.
    """
    return member.joining and not member.active and member.match_index == 0


def waiting_text(member: cluster_pb2.Member, lag: int) -> str:
    """Return the text of the spinner while a learner becomes a voter."""
    if member.active:
        return f"{member.name} is catching up: {lag:,} entries left"
    if has_not_started(member):
        return f"waiting for {member.name} to be started at {member.address}"
    return f"waiting for {member.name} to return at {member.address}: {lag:,} entries left"


@contextmanager
def showing_removal(name: str) -> Generator[tuple[Waiting, Callable[[int], None]]]:
    """Yield a display, and the `report` function for the removal of a member."""
    is_draining = False

    def report(replicas_left: int) -> None:
        nonlocal is_draining
        if not is_draining:
            is_draining = True
            display.spinner.console.print(f"moving the replicas of {escape(name)} to other nodes")
        display.update(f"removing {escape(name)}: {replicas_left:,} left")

    try:
        with waiting(f"removing {escape(name)}") as display:
            yield display, report
    except KeyboardInterrupt, KvorumError:
        if is_draining:
            console.err().print(
                f"{escape(name)} is still draining: repeat this command, or cancel the removal with"
                f" `kvorum member promote {escape(name)}`",
                soft_wrap=True,
            )
        raise


async def explain_waiting_moves(admin: ClusterAdmin, name: str) -> None:
    """Print why replicas cannot leave the member, until the task is cancelled.

    The reasons contain sizes that change with each write. They are therefore only printed again
    when other groups wait.
    """
    explained: set[str] = set()
    while True:
        await asyncio.sleep(_LOOK_SECONDS)
        with suppress(KvorumError):  # the removal reports errors
            overview = await admin.overview(await admin.find_leader())
            own = {
                group.name
                for namespace in overview.namespaces
                for group in namespace.groups
                if any(replica.node == name for replica in group.replicas)
            }
            blocked = own & {group for moves in overview.waiting_moves for group in moves.groups}
            for moves in overview.waiting_moves if blocked - explained else ():
                if groups := [group for group in moves.groups if group in own]:
                    console.err().print(namespace_view.waiting_line(groups, moves.reason))
            explained = blocked


def explain_continued_join(name: str) -> None:
    """Explain that a running node continues to join after the command was interrupted."""
    console.err().print(
        f"{name} continues, and becomes a voter when it has caught up: `kvorum member list`",
        soft_wrap=True,
    )


def explain_refusal(error: MembershipChangeRefused) -> None:
    """Print why a membership change was refused, and what the user can do."""
    console.print_error(str(error))
    if error.endangers_quorum:
        console.err().print(FORCE_HINT, soft_wrap=True)
