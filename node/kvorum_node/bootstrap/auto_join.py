"""Starts a node without a configured name: the name comes from the data directory.

A node with a new directory waits, without a time limit, for one of these events:

    there is a cluster at `join`     the cluster adds the node and gives it a name
    the directory has an identity    for example, an operator has run `kvorum init`
    all expected nodes are empty     only with the setting `bootstrap_nodes`: see founding.py

The pure function `decide` chooses the next step from the current answers of the members. It is
called until the node has an identity. Rules:

1. A node never creates a cluster just because it finds none. Otherwise, nodes that cannot reach
   each other would create separate clusters.
2. A node takes its name only from the response to its own request to be added. The log assigns each
   name once, so no other process has the same name, even at the same address. If there already is a
   member with the address of this node, the node does not take over its name, because nobody can be
   sure that this member has never run. The member is replaced instead. Such members exist if a
   response was lost, or if a node crashed before it created its directory. Without the replacement,
   they would accumulate.
3. A member is replaced only if it is silent: it does not answer this node, and the leader has heard
   nothing from it for two election timeouts. The leader checks this when it removes the member,
   because the earlier answers may come from a leader that was deposed without knowing it. The
   leader also refuses a removal that would endanger the quorum.
4. A node with the directory of one cluster does not start in another cluster.
5. A removed node does not join again: the process ends and leaves its directory as it is. An
   automatic return would undo the decision of an operator, for example while a cluster is being
   made smaller. Deleting the directory allows the node to join again.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from random import SystemRandom
from typing import Final

from kvorum._base.network.cluster_client import STATUS_TIMEOUT_SECONDS
from kvorum._base.network.survey import Status, Survey
from kvorum.errors import DataDirectoryMismatch, KvorumError
from kvorum_node.bootstrap.founding import Founding
from kvorum_node.bootstrap.resolving import resolve
from kvorum_node.config import NodeConfig, parse_name
from kvorum_node.machine import levels
from kvorum_node.peers.client import PeerClient
from kvorum_node.peers.versions import why_too_old
from kvorum_node.storage.data_directory import Identity, check_usable, stored_identity
from kvorum_node.storage.directory_lock import is_open
from kvorumpb.v1 import cluster_pb2

QUERY_SECONDS: Final = 1.0
"""How long a node with an identity waits for the nodes at `join`, before it starts anyway."""

_FIRST_PAUSE_SECONDS: Final = 0.1
_LONGEST_PAUSE_SECONDS: Final = 2.0
"""The pause before the next attempt doubles each time, between these limits."""

_CHANGE_SECONDS: Final = 15.0
"""The timeout of a membership change. After it, the node checks whether the change was made."""

_LOG_SECONDS: Final = 60.0
"""The interval at which the same reason to wait is logged again."""

logger = logging.getLogger("kvorum.node")


@dataclass(frozen=True, slots=True)
class UseIdentity:
    """Start with the identity in the data directory."""

    identity: Identity


@dataclass(frozen=True, slots=True)
class Join:
    """Ask the leader to add this node as a new member."""


@dataclass(frozen=True, slots=True)
class Replace:
    """Ask the leader to remove this member, which has the address of the node."""

    member: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Wait, for the given reason."""

    why: str


@dataclass(frozen=True, slots=True)
class Refuse:
    """Exit, because the node must not run with this directory."""

    why: str


type Decision = UseIdentity | Join | Replace | Wait | Refuse


def decide(found: Identity | None, survey: Survey, address: str) -> Decision:
    """Choose the next step of the node.

    Args:
        found: the identity in the data directory; None if the directory is new.
        survey: the answers of the nodes at `join`, and of the members that they know.
        address: host:port at which other nodes will reach this node.
    """
    if found is not None:
        return _decide_with_identity(found, survey)
    clusters = {status.cluster_id for status in survey.answers.values()}
    if not clusters:
        return Wait(
            "no node answers. To create a new cluster, run `kvorum init` for the data directory of"
            " one node. The other nodes then join it"
        )
    if len(clusters) > 1:
        return Wait(f"the nodes belong to different clusters: {_listing(survey)}")
    view = survey.led_view
    if view is None:
        return Wait(f"no node leads: {_listing(survey)}. Is a majority of the voters running?")
    if why := why_incompatible(view):
        return Wait(why)
    if view.members_changing:
        return Wait("another membership change is in progress")
    member = next((member for member in view.members if member.address == address), None)
    if member is None:
        return Join()
    if survey.view_of(member.name) is not None:
        return Wait(
            f"{address} is the address of {member.name}, and {member.name} answers: another process"
            " is using its data directory"
        )
    if member.active:
        return Wait(
            f"{address} is the address of {member.name}, which may be running: {view.name} has"
            " received messages from it recently"
        )
    return Replace(member.name)


def why_incompatible(view: Status) -> str | None:
    """Why this version cannot join the cluster of a leader. None if it can."""
    if view.feature_level <= levels.SUPPORTED:
        return why_too_old(view.name, view.version)
    return (
        f"the cluster has feature level {view.feature_level}, and this node supports up to"
        f" {levels.SUPPORTED}: update it to version {view.version}"
    )


def _decide_with_identity(found: Identity, survey: Survey) -> UseIdentity | Refuse:
    """Decide for a node that has an identity.

    The node starts unless the nodes at `join` are led by another cluster. If nobody answers, its
    own cluster may be down as a whole, and the node has to start.
    """
    answers = survey.answers.values()
    led = next((status for status in answers if status.role == cluster_pb2.LEADER), None)
    if led is None or any(status.cluster_id == found.cluster_id for status in answers):
        return UseIdentity(found)
    return Refuse(
        f"the data directory belongs to {found}, but the nodes at join belong to another cluster,"
        f" {led.cluster_id}, whose leader is {led.name}. Was the node started with the volume of"
        " another node, or was `kvorum init` run twice? Check the volume and the setting join. To"
        " join the other cluster, start the node with an empty directory, and keep this one: it"
        " may have the only copy of its data"
    )


async def identify(
    config: NodeConfig, *, report: Callable[[str], None], founding: Founding | None
) -> Identity:
    """Return the identity of the node. This may wait without a time limit, and may be cancelled.

    Args:
        report: called with the reason for each wait.
        founding: None without the setting `bootstrap_nodes`.

    Raises:
        DataDirectoryMismatch: the directory belongs to another cluster than the nodes at `join`.
        StorageError: the directory cannot be read.
        Others: see Founding.step.
    """
    waiting = _Backoff(config, report)
    has_waited = False
    while True:
        found = stored_identity(config.data_dir)
        if (found is None or has_waited) and is_open(config.data_dir):
            step: Identity | str | None = f"another process is using {config.data_dir}"
        else:
            step = await _run_step(config, found, founding)
        if isinstance(step, Identity):
            return step
        if step is not None:
            has_waited = True
            await waiting.pause(step)


async def _run_step(
    config: NodeConfig, found: Identity | None, founding: Founding | None
) -> Identity | str | None:
    """Query the cluster, decide, and act.

    Returns the identity of the node, the reason to wait, or None to continue immediately.
    """
    timeout = STATUS_TIMEOUT_SECONDS if found is None else QUERY_SECONDS
    resolved = await resolve(config.join)
    security = config.peer_security
    if security is not None:
        security.names = resolved
    async with PeerClient(resolved, security=security) as peers:
        survey = await peers.survey(timeout=timeout)
        if found is None and founding is not None and (step := await founding.step(survey)):
            return step
        match decide(found, survey, config.address):
            case UseIdentity(identity):
                return identity
            case Refuse(why):
                raise DataDirectoryMismatch(f"{config.data_dir} cannot be used here: {why}")
            case Wait(why):
                return why
            case decision:
                try:
                    # First check that the directory is usable. Otherwise, each restart with a
                    # broken disk would add a new member.
                    check_usable(config.data_dir)
                    return await _execute(decision, config.address, peers)
                except KvorumError as error:  # refused or unknown: the next step finds out
                    return str(error)


async def _execute(decision: Join | Replace, address: str, peers: PeerClient) -> Identity | None:
    """Ask the leader for the change. Returns the identity if the node was added."""
    match decision:
        case Join():
            cluster_id, name = await peers.join(address, timeout=_CHANGE_SECONDS)
            logger.info("%s joins the cluster %s", name, cluster_id)
            return Identity(cluster_id, parse_name(name))
        case Replace(member):
            await peers.remove_silent_member(member, address, timeout=_CHANGE_SECONDS)
            logger.warning(
                "%s, the previous member at %s, was removed because it does not answer. This node"
                " has no data of %s, and replaces it as a new member",
                member,
                address,
                member,
            )
            return None


class _Backoff:
    """Pauses between attempts, and logs the reason."""

    def __init__(self, config: NodeConfig, report: Callable[[str], None]) -> None:
        self._where = ", ".join(config.join)
        self._report = report
        self._said: dict[str, float] = {}
        self._pause_seconds = _FIRST_PAUSE_SECONDS
        self._uniform = SystemRandom().uniform

    async def pause(self, why: str) -> None:
        """Wait for a random time, so that nodes that started together do not stay synchronized."""
        self._report(why)
        now = asyncio.get_running_loop().time()
        self._said = {reason: at for reason, at in self._said.items() if now < at + _LOG_SECONDS}
        if why not in self._said:
            self._said[why] = now
            logger.info("this node is waiting to join the cluster at %s: %s", self._where, why)
        await asyncio.sleep(self._uniform(0.5, 1.0) * self._pause_seconds)
        self._pause_seconds = min(2 * self._pause_seconds, _LONGEST_PAUSE_SECONDS)


def _listing(survey: Survey) -> str:
    return ", ".join(
        f"{address} is {status.name} of cluster {status.cluster_id}"
        for address, status in survey.answers.items()
    )
