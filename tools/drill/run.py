"""Injects one fault after the other while the workers run, and records the phases."""

import asyncio
import json
import sys
import time
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from kvorum._programs.local_cluster.cluster import tail
from kvorum.errors import KvorumError
from tools.chaos.nodes import PATIENCE_SECONDS, TooLateError, dies_with_us
from tools.drill import report
from tools.drill.calls import Call, log
from tools.drill.cluster import DEFAULT, NAMESPACE, Cluster, Fault, Role
from tools.drill.holders import holding
from tools.drill.report import Phase

SETTLE_SECONDS: Final = 2.0
"""A phase continues for this time after a repair or a transfer, so that it includes the effects."""


class Drill:
    def __init__(self, cluster: Cluster, seconds: float) -> None:
        self._cluster, self._seconds = cluster, seconds
        self._terms: list[int] = []
        self.phases: list[Phase] = []
        self.findings: list[str] = []
        """The reasons why the drill has failed."""

    async def run(self, scenario: Callable[[], Awaitable[None]], log_file: Path) -> None:
        self._terms = await self._cluster.terms()
        async with self._workers(log_file):
            async with self.phase("no fault"):
                await asyncio.sleep(self._seconds)
            try:
                await scenario()
            except* (TooLateError, KvorumError) as errors:
                for error in errors.exceptions:
                    self.note(f"the drill could not continue: {error!r}")
        self._cluster.nodes.look_for_accidents()
        self.findings += [*self._cluster.nodes.accidents, *report.findings(self.phases)]

    def note(self, finding: str) -> None:
        log.error(finding)
        self.findings.append(f"{self.phases[-1].name}: {finding}")

    async def inject_all(self, faults: Iterable[tuple[Fault, Role]]) -> None:
        for fault, role in faults:
            await self._inject_and_repair(fault, role)

    async def _inject_and_repair(self, fault: Fault, role: Role) -> None:
        cluster = self._cluster
        if not await cluster.has_two_leaders():
            async with self.phase("transfer of default"):
                await cluster.separate_leaders()
                await asyncio.sleep(SETTLE_SECONDS)
        node = await cluster.node_with(role)
        group = NAMESPACE if role is Role.NAMESPACE_LEADER else DEFAULT
        async with (
            holding(cluster.nodes.target, group)
            if fault is Fault.CUT
            else nullcontext() as holders,
            self.phase(f"{fault}-{role}", faulty=node) as phase,
        ):
            stops_leader = role is not Role.FOLLOWER and fault in (Fault.KILL, Fault.FREEZE)
            phase.loses_leader = stops_leader or fault is Fault.CUT
            if holders:  # The proxies run in this event loop, so no release precedes the fault.
                holders.give_back()
            await cluster.inject(fault, node)
            # A new leader keeps a namespace for ten seconds. A node that returns earlier has time
            # to catch up, which would hide a premature transfer. A short freeze would hide long
            # waits, because they end with it.
            is_long = role is Role.NAMESPACE_LEADER or fault is Fault.FREEZE
            await asyncio.sleep(self._seconds * (2 if is_long else 1))
            if holders:  # After the repair, the proxies would deliver the first releases.
                phase.left_behind = await holders.left_behind()
        async with self.phase(f"return from {fault}-{role}"):
            await cluster.repair()
            await asyncio.sleep(SETTLE_SECONDS)

    @asynccontextmanager
    async def phase(
        self, name: str, faulty: str = "", *, is_full: bool = False
    ) -> AsyncIterator[Phase]:
        log.info("%s %s", name, faulty)
        phase = Phase(name, time.monotonic(), time.monotonic(), is_full=is_full)
        self.phases.append(phase)
        try:
            yield phase
        finally:
            terms = list(zip(self._terms, await self._cluster.terms(faulty), strict=True))
            self._terms = [max(before, after) for before, after in terms]
            phase.terms = [max(0, after - before) for before, after in terms]
            phase.ended = time.monotonic()

    @asynccontextmanager
    async def _workers(self, log_file: Path) -> AsyncIterator[None]:
        """Run the workers during the block, and then assign their calls to the phases."""
        command = (sys.executable, "-m", "tools.drill.application", self._cluster.nodes.target)
        with log_file.open("ab") as errors:
            process = await asyncio.create_subprocess_exec(
                *dies_with_us(), *command, stdin=PIPE, stdout=PIPE, stderr=errors
            )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            await process.stdout.readline()
            yield
            process.stdin.close()
            with suppress(TimeoutError):
                output, _ = await asyncio.wait_for(process.communicate(), PATIENCE_SECONDS)
                calls = (Call(**json.loads(line)) for line in output.splitlines())
                report.assign(calls, self.phases)
        finally:
            if process.returncode is None:
                process.kill()
            if await process.wait():
                self.findings += ["the workers have crashed or hung:", *tail(log_file, 30)]
