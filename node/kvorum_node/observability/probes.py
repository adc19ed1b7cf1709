"""Decides whether the process is alive and ready, for HTTP probes and the gRPC health service.

    alive   A process is not alive if its event loop, or a single iteration of the Raft driver, has
            made no progress for STUCK_SECONDS. Only then can a restart help. A lost quorum, a
            missing leader, slow responses and a long start do not count.
    ready   A node is ready if it can serve clients (readiness.py), and is neither starting nor
            shutting down. Otherwise, each reason is reported.

Rules: the event loop counts checks, one per second, instead of measuring time. Therefore, a process
is not reported as stuck after the whole machine was suspended. The event loop replaces each value
as a whole. Other threads can read the values without a lock, even if the event loop is stuck.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from kvorum_node.node import Node
from kvorum_node.observability import metrics
from kvorum_node.observability.readiness import Readiness, why_not_stoppable
from kvorum_node.observability.security_status import NO_WARNINGS, SecurityStatus

CHECK_SECONDS: Final = 1.0

STUCK_SECONDS: Final = 120.0
"""How long a process without progress still counts as alive.

A disk can hang for a minute and recover, for example while a volume moves or a storage array fails
over. This can affect all members at once. Killing the processes would prolong the outage, because
they would have to replay their logs. The cluster does not need the node meanwhile: its leadership
ends after an election timeout. Linux reports a task as hung after the same time."""

SILENT_SECONDS: Final = 5.0
"""After this time without progress of the event loop, the node is not ready."""

ANSWER_SECONDS: Final = 1.0
"""How long the event loop may take to respond before it counts as stuck."""

METRICS_SECONDS: Final = 5.0
"""How long the event loop may take to create the metrics."""

MIN_BEHIND_SECONDS: Final = 5.0
BEHIND_ELECTION_TIMEOUTS: Final = 5
"""A follower is ready if its data is at most five election timeouts old. At least five seconds are
allowed."""


class Unanswered(Exception):
    """The event loop did not respond. The message contains the reason."""


class Probes:
    """The state of one process. The event loop changes it, and any thread can read it."""

    def __init__(
        self,
        name: str,
        *,
        election_timeout_seconds: float = 1.0,
        stuck_seconds: float = STUCK_SECONDS,
        expects_peers: bool = False,
    ) -> None:
        """Begin as a process that is starting. `name` is the name of the node if it is known."""
        self.is_ready = False
        self.is_ending = False
        self._name = name
        self.behind_seconds: Final = max(
            MIN_BEHIND_SECONDS, BEHIND_ELECTION_TIMEOUTS * election_timeout_seconds
        )
        self._readiness = Readiness(self.behind_seconds, expects_peers=expects_peers)
        self._stuck_seconds = stuck_seconds
        self._loop = asyncio.get_running_loop()
        self._node: Node | None = None
        self._security = NO_WARNINGS
        self._phase: str | None = f"{name} is starting"
        self._changed = asyncio.Event()
        self._forget_node: Callable[[], None] = lambda: None
        self._checked_at = time.monotonic()
        self._ticked_at = 0.0
        self._checks_without_progress = 0
        self._why_not_ready: tuple[str, ...] = (self._phase,)

    # Methods for the event loop.

    def starting(self, doing: str) -> None:
        """The node is not open yet. `doing` describes the current step."""
        self._phase = f"{self._name} is starting: {doing}"
        self.check()

    def serving(self, node: Node, security: SecurityStatus = NO_WARNINGS) -> None:
        """The node was opened and started."""
        self._node, self._name, self._security = node, str(node), security
        if not self.is_ending:  # the process may have been told to stop just now
            self._phase = None
        self._forget_node = node.routes.add(self._update)
        self.check()

    def ending(self) -> None:
        """The process begins to shut down."""
        self.is_ending = True
        self._phase = f"{self._name} is shutting down"
        self.check()

    def close(self) -> None:
        """The node was closed. Metrics are no longer available."""
        self._forget_node()
        self._node = None

    async def run(self) -> None:
        """Check once a second until cancelled."""
        while True:
            self.check()
            await asyncio.sleep(CHECK_SECONDS)

    def check(self) -> None:
        """Record that the event loop makes progress, and check whether the driver does."""
        self._checked_at = time.monotonic()
        node = self._node
        if node is None or self._phase is not None:  # termination.py limits a shutdown
            self._checks_without_progress = 0
        elif node.replica.group.ticked_at != self._ticked_at:
            self._ticked_at, self._checks_without_progress = node.replica.group.ticked_at, 0
        else:
            self._checks_without_progress += 1
        self._update()

    def _update(self) -> None:
        """Update whether the node is ready, and notify the waiters if that has changed."""
        before = self.is_ready, self.is_ending
        if self._phase is not None or self._node is None:
            self._why_not_ready = (self._phase or f"{self._name} is starting",)
        else:
            self._why_not_ready = tuple(self._readiness.why_not(self._node))
        self.is_ready = not self._why_not_ready
        if before != (self.is_ready, self.is_ending):
            self._changed.set()
            self._changed = asyncio.Event()

    @property
    def change(self) -> asyncio.Event:
        """An event that is set when `is_ready` or `is_ending` changes. Get it before the values."""
        return self._changed

    # Methods for all other threads.

    def why_not_alive(self) -> list[str]:
        """Return the reasons why the process is not alive. Empty if it is alive.

        This waits for the event loop only if the loop seems to be stuck.
        """
        silent = time.monotonic() - self._checked_at
        if silent > self._stuck_seconds and not self._loop_answers():
            return [f"the event loop has made no progress for {silent:.0f} s"]
        in_turn = self._checks_without_progress * CHECK_SECONDS
        if in_turn > self._stuck_seconds:
            return [f"the Raft driver has made no progress for {in_turn:.0f} s: its disk hangs"]
        return []

    def why_not_ready(self) -> list[str]:
        """Return the reasons why the node is not ready. Empty if it is ready."""
        why = list(self._why_not_ready)
        silent = time.monotonic() - self._checked_at
        if silent > SILENT_SECONDS:
            why.append(f"the event loop has made no progress for {silent:.0f} s")
        return why

    def why_not_stoppable(self) -> list[str]:
        """Return the groups that need this node for their majority. Raises Unanswered."""

        def ask() -> list[str]:
            node = self._node
            return (
                [self._phase or "the node is closed"] if node is None else why_not_stoppable(node)
            )

        return self._on_loop(ask)

    def metrics(self) -> bytes:
        """Let the event loop create the metrics, in Prometheus' text format.

        Raises:
            Unanswered: the event loop did not respond in time.
        """
        return self._on_loop(lambda: metrics.render(self._node, self._security))

    def _on_loop[T](self, work: Callable[[], T]) -> T:
        made: Future[T] = Future()

        def make() -> None:
            if not made.set_running_or_notify_cancel():
                return
            try:
                made.set_result(work())
            except Exception as error:  # noqa: BLE001 - raised by `made.result`
                made.set_exception(error)

        try:
            self._loop.call_soon_threadsafe(make)
            return made.result(METRICS_SECONDS)
        except TimeoutError:
            made.cancel()
            raise Unanswered(
                f"the event loop did not respond within {METRICS_SECONDS:.0f} s"
            ) from None

    def _loop_answers(self) -> bool:
        answered = threading.Event()
        self._loop.call_soon_threadsafe(answered.set)
        return answered.wait(ANSWER_SECONDS)
