"""Keeps calls away from a cluster whose feature level is too low for them.

Nodes of older versions refuse such calls themselves, because they do not know their fields. A node
of this version knows them, but must not write them to a log that older members apply. Reads are
treated in the same way, so that a call does not work on some nodes and fail on others.

An embedded store has no other nodes. It raises its level only for a write, because older versions
cannot open its directory afterwards.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvorum._shared.operations import is_read_only, level_of
from kvorum.errors import FeatureUnavailable, KvorumError, ShuttingDown, Unavailable
from kvorum_node.group.feature_level import RAISE_SECONDS, FeatureLevel
from kvorum_node.group.group import Group
from kvorum_node.group.newest_state import wait_for_newest_state
from kvorum_node.machine import levels
from kvorum_node.requests.translation import validated_read
from kvorumpb.v1.kv_pb2 import Call

_FEATURE: Final = "an operation, check or option of this call"


class LevelGate:
    """Lets the calls for one group wait for the feature levels that they need."""

    def __init__(self, group: Group, default: Group, level: FeatureLevel) -> None:
        """`default` is the default group, whose `level` is that of the cluster."""
        self._group = group
        self._default = default
        self._level = level
        self._waiting: dict[int, list[Callable[[KvorumError | None], None]]] = {}
        """By the level that the calls need. Each of these levels has a task."""
        self._tasks: dict[int, asyncio.Task[None]] = {}

    @property
    def is_open(self) -> bool:
        """Whether every call may pass."""
        return self._level.current >= levels.SUPPORTED

    def holds_back(self, call: Call) -> bool:
        """Whether a transaction must `wait`. Raises InvalidArgument if it would wait in vain."""
        if self.is_open or level_of(call.txn.transaction) <= self._level.current:
            return False
        if self._group.is_embedded and is_read_only(call.txn.transaction):
            return False
        validated_read(call, "txn")  # An invalid call must not raise the feature level.
        return True

    def wait(self, call: Call, then: Callable[[KvorumError | None], None]) -> None:
        """Call `then` once: with None when the call may pass, or with the error for the call."""
        level = level_of(call.txn.transaction)
        self._waiting.setdefault(level, []).append(then)
        if level not in self._tasks:
            self._tasks[level] = asyncio.create_task(self._open(level))

    async def close(self) -> None:
        """Refuse the waiting calls."""
        if tasks := dict(self._tasks):
            for level, task in tasks.items():
                task.cancel()
                self._notify(level, ShuttingDown("the node is shutting down"))
            await asyncio.wait(tasks.values())

    async def _open(self, level: int) -> None:
        try:
            await self._reach(level)
        except FeatureUnavailable as error:
            self._notify(level, error)
        except KvorumError as error:
            # The calls do not get the original error. It may describe the command that raises the
            # level instead of their own outcome, or name the leader of another group.
            unknown = Unavailable(f"the feature level is unknown now ({error.message}): retry")
            self._notify(level, unknown if self._group.leads else self._group.not_leader())
        else:
            self._notify(level, None)

    async def _reach(self, level: int) -> None:
        if not self._group.leads:
            raise self._group.not_leader()
        if self._default.leads:
            deadline = asyncio.get_running_loop().time() + RAISE_SECONDS
            await self._level.require(level, _FEATURE, deadline=deadline)
            return
        await wait_for_newest_state(self._default)
        if self._level.current < level:
            raise FeatureUnavailable(
                f"{_FEATURE} needs feature level {level}, and the cluster has level"
                f" {self._level.current}: `kvorum status` names the members that prevent it",
                level=level,
            )

    def _notify(self, level: int, error: KvorumError | None) -> None:
        del self._tasks[level]
        for then in self._waiting.pop(level):
            then(error)
