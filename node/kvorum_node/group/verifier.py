"""The corruption check: compares the state of all members.

    1  The leader writes a Verification to the log.
    2  Every member hashes its state at that entry, in the background.
    3  The leader requests the hash of every member, and compares them.
    4  If a majority agrees, the leader writes a Verdict to the log, which names those that differ.
    5  A member that is named there, and whose own hash differs, stops permanently.

Rules:
- The hash of a majority of the voters is correct. If no majority has the same hash, nobody can tell
  which state is correct, and no node stops.
- A node stops only because of the log and its own hash, not because of another node's answer. A
  wrong answer or a change of leader therefore cannot stop a healthy node.
- A node hashes one view of its state at a time, in slices, and leaves most of the time to other
  work. A newer verification cancels an older one. A node that was restarted or has installed a
  snapshot in the meantime has no hash. It takes part in the next verification.
- The leader waits for a member as long as it answers that its hash is not ready. This shows
  progress in every version, because the event loop that answers also hashes.
- A state that cannot be read has an empty hash, which never equals the majority's.
- Each node stores the log time of the last verdict, or else of its first start, outside the hashed
  state. A restart therefore resets neither the schedule nor the lag.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, closing, suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvorum._base.protocol.namespaces import group_reference
from kvorum.errors import DeadlineExceeded, KvorumError, OutcomeUnknown, StateCorrupt, StorageError
from kvorum_node.background import cancel_tasks
from kvorum_node.group.group import Group
from kvorum_node.group.members import how_to_replace
from kvorum_node.machine import HASH_FORMAT, ContentHash, ContentHasher
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.quorum import is_quorum
from kvorum_node.raft.types import Index, NodeId, Term, node_name, node_names
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Family
from kvorumpb.v1.cluster_pb2 import GetVerificationResponse, VerifyResponse
from kvorumpb.v1.command_pb2 import Command, CommandBatch, Verdict, Verification

SILENT_SECONDS: Final = 60.0
"""How long the leader waits for a member that follows the log, but answers no request. It
waits equally long for a member that is catching up with a snapshot, which can take hours."""
ASK_SECONDS: Final = 2.0
"""The timeout of one request for a member's hash."""
FIRST_PAUSE_SECONDS: Final = 0.02
LAST_PAUSE_SECONDS: Final = 1.0
"""The pause between two rounds of requests grows from the first to the last value."""
RETRY_SECONDS: Final = 30.0
"""How soon a leader retries a failed verification. Other nodes check at this interval whether they
have become the leader."""
KEPT_HASHES: Final = 8
"""The newest hashes are kept. A leader requests the last one, and a verdict refers to the last one
or the one before."""
REST_SHARE: Final = 3
"""The pause after each slice is this many times as long as the slice took."""

_VERIFIED_KEY: Final = layout.verified_key(layout.STATE_GROUP)

Verdicts = VerifyResponse.MemberHash.Verdict

type OnCorrupt = Callable[[StateCorrupt, frozenset[NodeId]], None]
"""Called when this node must stop, with all members that the verdict names. None of them may become
the leader."""


class Peers(Protocol):
    """Connections to the other members."""

    async def verification(
        self, address: str, index: int, *, timeout: float, namespace: str
    ) -> GetVerificationResponse:
        """Return the result of the node at `address`. Raises KvorumError if it does not answer."""


type Connect = Callable[[], AbstractAsyncContextManager[Peers]]


class Verifier:
    """The corruption check of one group on one node."""

    def __init__(self, group: Group, *, on_corrupt: OnCorrupt, connect: Connect) -> None:
        """Create a verifier. The caller reports applied verifications and verdicts to it.

        `connect` opens the connections for one verification.
        """
        self._connect = connect
        self._group = group
        self._on_corrupt = on_corrupt
        self._hashes: dict[Index, ContentHash | None] = {}  # None: the state could not be read
        self._newest = Index(0)
        self._hashing: asyncio.Task[None] | None = None
        self._last_seconds: float | None = None  # when the last verification was applied
        self._interval_seconds = math.inf
        self._verified_seconds = 0.0  # since when the next verdict has been awaited
        self._lock = asyncio.Lock()
        self._is_closed = False

    async def close(self) -> None:
        """Stop hashing, so that the storage engine can be closed."""
        self._is_closed = True
        if self._hashing is not None:
            await cancel_tasks(self._hashing)

    # On every member.

    def answer(self, index: Index) -> GetVerificationResponse:
        """The result of this node for a verification."""
        if index in self._hashes:
            content = self._hashes[index]
            if content is None:
                return GetVerificationResponse(done=True)
            return GetVerificationResponse(
                done=True,
                revision=content.revision,
                hash=content.digest,
                record_count=content.record_count,
            )
        under_way = index == self._newest and not (self._hashing is None or self._hashing.done())
        return GetVerificationResponse(
            missed=index <= self._group.machine.applied and not under_way
        )

    def lag_seconds(self) -> float:
        """For how long a successful verification has been due. 0 without regular ones."""
        if len(self._group.raft.configuration.members) < 2:
            return 0.0
        due = self._verified_seconds + self._interval_seconds
        return max(0.0, asyncio.get_running_loop().time() - due)

    def start_hashing(self) -> None:
        """Hash the current state in the background, because a Verification was just applied."""
        if self._is_closed:
            return
        hasher = self._group.machine.content_hash()
        if self._hashing is not None:
            self._hashing.cancel()
        self._newest = hasher.applied
        self._last_seconds = self._loop_time_of(self._group.machine.log_time_ms)
        self._hashing = asyncio.create_task(self._hash(hasher), name="kvorum hashing")

    async def _hash(self, hasher: ContentHasher) -> None:
        loop = asyncio.get_running_loop()
        content: ContentHash | None = None
        with closing(hasher):
            try:
                while content is None:
                    started = loop.time()
                    content = hasher.step()
                    await asyncio.sleep(REST_SHARE * (loop.time() - started))
            except StorageError as error:
                self._group.logger.error("cannot hash its state at %d: %s", hasher.applied, error)
        self._hashes[hasher.applied] = content
        while len(self._hashes) > KEPT_HASHES:
            del self._hashes[min(self._hashes)]

    def check_verdict(self, verdict: Verdict) -> None:
        """Stop this node if the applied verdict names it, and its own hash confirms that."""
        self._store_verified(self._group.machine.log_time_ms)
        node, index = self._group.raft.node, Index(verdict.index)
        if node not in verdict.corrupt:
            return
        if index not in self._hashes:
            self._group.logger.error(
                "had another state than the majority at index %d, but has no hash of it any more."
                " Run `kvorum verify` to check its current state",
                index,
            )
            return
        content = self._hashes[index]
        if content is None or content.digest != verdict.hash:
            self._on_corrupt(state_corrupt(node, index), frozenset(map(NodeId, verdict.corrupt)))

    def _load_verified(self) -> int:
        """The stored time, or else the present. A restore can set the log time back."""
        now_ms = self._group.now_ms()
        with suppress(StorageError):  # A damaged state must still be verified.
            if stored := self._group.state.engine.get(Family.META, _VERIFIED_KEY):
                return min(layout.decode_number(_VERIFIED_KEY, stored), now_ms)
        return now_ms

    def _store_verified(self, log_time_ms: int) -> None:
        """Await the next verdict from this time on. The next flush makes this durable."""
        self._verified_seconds = self._loop_time_of(log_time_ms)
        batch = Batch()
        batch.put(Family.META, _VERIFIED_KEY, layout.encode_number(_VERIFIED_KEY, log_time_ms))
        self._group.state.engine.write(batch)

    def _loop_time_of(self, log_time_ms: int) -> float:
        """Convert a log time. An entry that is applied again after a crash can be days old."""
        age_seconds = max(0, self._group.now_ms() - log_time_ms) / 1000
        return asyncio.get_running_loop().time() - age_seconds

    # On the leader.

    async def verify(self, *, deadline: float) -> VerifyResponse:
        """Compare the state of all members at one index, and stop corrupt members.

        Returns when all active members have answered, or at the deadline. Only one verification
        runs at a time; others wait for it.

        Args:
            deadline: on the event loop's clock.

        Raises:
            NotLeader, NoLeader, ShuttingDown: this node is not the leader, or not any more.
            Overloaded: retry later.
            DeadlineExceeded: an entry was not committed in time, or another verification took too
                long.
        """
        try:
            async with asyncio.timeout_at(deadline):
                await self._lock.acquire()
        except TimeoutError:
            raise DeadlineExceeded("another verification is in progress") from None
        try:
            return await self._verify(deadline)
        finally:
            self._lock.release()

    async def verify_regularly(self, interval_seconds: float) -> None:
        """Verify at this interval while this node is the leader. Never returns.

        All nodes measure the interval from the last verification that they have applied, so a new
        leader continues the schedule. A single member has no other state to compare with.
        """
        loop = asyncio.get_running_loop()
        self._store_verified(self._load_verified())
        self._interval_seconds = interval_seconds
        while True:
            last = self._verified_seconds if self._last_seconds is None else self._last_seconds
            remaining = last + interval_seconds - loop.time()
            if remaining > 0:
                await asyncio.sleep(remaining)
                continue
            if self._group.leads and len(self._group.raft.configuration.members) > 1:
                try:
                    await self.verify(deadline=math.inf)
                except KvorumError as error:
                    self._group.logger.warning("could not verify the members: %s", error)
            await asyncio.sleep(min(interval_seconds, RETRY_SECONDS))

    async def _verify(self, deadline: float) -> VerifyResponse:
        group, term = self._group, self._group.raft.term
        await self._propose(Command(verification=Verification(format=HASH_FORMAT)), deadline)
        index = self._newest  # of this verification, or of a newer one
        answers, unfinished = await self._collect(index, term, deadline)
        configuration = group.raft.configuration
        finding = compare(configuration, answers)
        self._log(index, finding, answers)
        if unfinished:
            group.logger.warning(
                "%s had not finished the hash at index %d in time", node_names(unfinished), index
            )
        verdict = Verdict(index=index, hash=finding.hash, corrupt=sorted(finding.corrupt))
        if finding.corrupt:
            await self._propose(Command(verdict=verdict), deadline)
        elif finding.hash and len(configuration.members) > 1:
            with suppress(KvorumError):  # Only `lag_seconds` depends on this verdict.
                await self._propose(Command(verdict=verdict), deadline + ASK_SECONDS)
        right = next(
            (answer for answer in answers.values() if answer.hash == finding.hash != b""), None
        )
        return VerifyResponse(
            index=index,
            revision=0 if right is None else right.revision,
            hash=finding.hash,
            record_count=0 if right is None else right.record_count,
            members=[
                VerifyResponse.MemberHash(
                    name=node_name(node),
                    verdict=finding.verdict(node),
                    unfinished=node in unfinished,
                )
                for node in sorted(configuration.members)
            ],
        )

    async def _propose(self, command: Command, deadline: float) -> None:
        """Return once this node has applied the command."""
        commands = CommandBatch(commands=[command]).SerializeToString()
        try:
            await self._group.submit(commands, 1, deadline=deadline)
        except OutcomeUnknown:  # harmless if it is applied, and safe to retry
            raise self._group.not_leader() from None

    async def _collect(
        self, index: Index, term: Term, deadline: float
    ) -> tuple[Mapping[NodeId, GetVerificationResponse], set[NodeId]]:
        """The final answers, and the members that were still working at the deadline."""
        group, loop = self._group, asyncio.get_running_loop()
        answers: dict[NodeId, GetVerificationResponse] = {}
        heard: dict[NodeId, float] = {}
        began, pause = loop.time(), FIRST_PAUSE_SECONDS
        async with self._connect() as peers:
            while True:
                members = group.raft.configuration.members
                asked = sorted(members - answers.keys())
                said = await asyncio.gather(*(self._ask(peers, node, index) for node in asked))
                if not group.leads or group.raft.term != term:
                    raise group.not_leader()
                now = loop.time()
                for node, answer in zip(asked, said, strict=True):
                    if answer is not None:
                        heard[node] = now
                        if answer.done or answer.missed:
                            answers[node] = answer
                alive = {
                    node
                    for node, progress in group.raft.followers.items()
                    if progress.recently_active and now <= heard.get(node, began) + SILENT_SECONDS
                }
                # These members will not reach the index.
                alive -= group.stalled.members | group.catch_ups.without_room
                if now > began + SILENT_SECONDS:
                    alive -= group.catch_ups.followers.keys()
                waiting = (alive | {group.raft.node}) & members - answers.keys()
                if not waiting or now >= deadline:
                    return answers, waiting & heard.keys()
                await asyncio.sleep(min(pause, deadline - now))
                pause = min(1.5 * pause, LAST_PAUSE_SECONDS)

    async def _ask(
        self, peers: Peers, node: NodeId, index: Index
    ) -> GetVerificationResponse | None:
        """The member's answer; None if there is none."""
        if node == self._group.raft.node:
            return self.answer(index)
        address = self._group.addresses.get(node)
        if not address:
            return None
        try:
            return await peers.verification(
                address, index, timeout=ASK_SECONDS, namespace=group_reference(self._group.id)
            )
        except KvorumError:
            return None

    def _log(
        self, index: Index, finding: Finding, answers: Mapping[NodeId, GetVerificationResponse]
    ) -> None:
        logger = self._group.logger
        if finding.corrupt:
            logger.error(
                "%s had another state than the majority at index %d, and must be replaced",
                node_names(finding.corrupt),
                index,
            )
        elif finding.hash:
            logger.info("%s had the same state at index %d", node_names(finding.same), index)
        elif len({answer.hash for answer in answers.values() if answer.done}) > 1:
            logger.error(
                "the members have different states at index %d, and no majority agrees. The correct"
                " state is unknown: %s",
                index,
                ", ".join(
                    f"{node_name(node)} has {answer.hash.hex()[:16] or 'no hash'}"
                    for node, answer in sorted(answers.items())
                ),
            )
        else:
            logger.warning(
                "too few members have reported the hash of their state at index %d", index
            )


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a comparison."""

    hash: bytes = b""
    """The hash of a majority of the voters; empty if no majority agrees."""
    same: frozenset[NodeId] = field(default_factory=frozenset[NodeId])
    corrupt: frozenset[NodeId] = field(default_factory=frozenset[NodeId])

    def verdict(self, node: NodeId) -> Verdicts.ValueType:
        if node in self.same:
            return VerifyResponse.MemberHash.SAME
        if node in self.corrupt:
            return VerifyResponse.MemberHash.CORRUPT
        return VerifyResponse.MemberHash.UNKNOWN


def compare(
    configuration: Configuration, answers: Mapping[NodeId, GetVerificationResponse]
) -> Finding:
    """Find the members that agree with the majority of the voters, and those that do not."""
    holders: dict[bytes, set[NodeId]] = {}
    for node, answer in answers.items():
        if answer.done and node in configuration.members:
            holders.setdefault(answer.hash, set()).add(node)
    for digest, nodes in holders.items():
        if digest and is_quorum(configuration, nodes):
            others = set[NodeId]().union(*holders.values()) - nodes
            return Finding(digest, frozenset(nodes), frozenset(others))
    return Finding()


def state_corrupt(node: NodeId, index: Index) -> StateCorrupt:
    """The error that permanently stops a node whose state differs from the majority's."""
    name = node_name(node)
    return StateCorrupt(
        f"the state of {name} differs from what the majority held at index {index}: its disk or its"
        f" memory has altered data. {how_to_replace(node)}",
        node=name,
        index=index,
    )
