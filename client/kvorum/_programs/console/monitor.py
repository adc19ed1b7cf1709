"""Asks the nodes for their status in the background, so that no page has to wait for them."""

import asyncio
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal

from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import Survey
from kvorum._programs.monitoring import placement
from kvorum._programs.monitoring.readings import Reading, read
from kvorum.errors import KvorumError, NamespaceNotFound, PermissionDenied

INTERVAL_SECONDS: Final = 2.0
STATUS_TIMEOUT_SECONDS: Final = 1.0
HISTORY_SECONDS: Final = 180.0
"""The time that the charts cover."""
FAILOVER_NOTICE_SECONDS: Final = 20.0
"""How long pages report a change of the leader. An election is often over between two readings, so
the user would otherwise not see it."""


@dataclass(frozen=True, slots=True)
class Banner:
    """What every page says about the cluster."""

    tone: Literal["warn", "bad"]
    title: str
    detail: str


@dataclass(frozen=True, slots=True)
class Caller:
    """The user as whom the cluster has authenticated the console."""

    name: str
    """Empty without access control."""
    roles: tuple[str, ...]
    is_administrator: bool


class Monitor:
    """The recent states of a cluster. Its attributes are complete after the first `look`."""

    def __init__(self, admin: AccessAdmin) -> None:
        self.admin = admin
        self._leader: str | None = None
        """The last leader that was seen. It is kept while the cluster has none."""
        self._failover: tuple[float, Banner] | None = None
        self.history: deque[tuple[float, Reading]] = deque()
        """The readings with their times on the monotonic clock, the newest last."""
        self.survey = Survey({})
        self.group = ""
        """The group that the surveys describe, if the user has no permission in `default`."""
        self.caller: Caller | None = None

    @property
    def reading(self) -> Reading:
        return self.history[-1][1]

    @property
    def banner(self) -> Banner | None:
        survey = self.survey
        if survey.refusal is not None:
            return Banner("bad", "The console cannot connect", str(survey.refusal))
        if not survey.answers:
            return Banner("bad", "No node answers", "This page continues when the nodes are back.")
        if survey.leader is None:
            detail = "An election needs a majority of the nodes. This page continues after it."
            return Banner("bad", "The cluster has no leader", detail)
        if self._failover and time.monotonic() < self._failover[0] + FAILOVER_NOTICE_SECONDS:
            return self._failover[1]
        return None

    async def run(self) -> None:
        """Take readings until the task is cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            await self.look()

    async def look(self) -> None:
        """Take one reading."""
        ask = partial(self.admin.survey, timeout=STATUS_TIMEOUT_SECONDS)
        survey = await ask(namespace=self.group)
        if isinstance(survey.refusal, PermissionDenied | NamespaceNotFound):
            self.group = await self._permitted_group(survey)
            survey = await ask(namespace=self.group)
        self.note(survey)
        if self.survey.leader is not None and self.caller is None:
            with suppress(KvorumError, TimeoutError):
                async with asyncio.timeout(STATUS_TIMEOUT_SECONDS):
                    found = await self.admin.caller()
                self.caller = Caller(
                    found.user if found.enabled else "", tuple(found.roles), found.administrator
                )

    async def _permitted_group(self, refused: Survey) -> str:
        with suppress(KvorumError):
            found = await placement.overview(self.admin, refused)
            if found is not None and found.namespaces:
                return found.namespaces[0].groups[0].name
        return ""

    def note(self, survey: Survey) -> None:
        """Add the answers of the nodes to the history."""
        now = time.monotonic()
        self.survey = survey
        self.history.append((now, read(survey, self.reading if self.history else None)))
        while self.history[0][0] < now - HISTORY_SECONDS:
            self.history.popleft()
        leader = self.reading.leader
        if leader is not None and self._leader not in (None, leader):
            detail = f"{leader} has taken over from {self._leader}. The cluster is available."
            self._failover = (now, Banner("warn", "The leader has changed", detail))
        self._leader = leader or self._leader
