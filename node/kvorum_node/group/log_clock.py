"""The clock for log time, the only time by which records expire.

The leader stamps log time on each entry. The state machine keeps the newest time that it has
applied. This clock tells the current log time:

- On the leader, it advances at the rate of the node's steady clock. It is slewed towards the wall
  clock by at most 1/2000 of the elapsed time, as adjtime(3) does.
- On a follower, it adopts the log time that the leader sends (`follow`), and continues from there
  at the rate of the steady clock. A new leader therefore continues where the old one stopped,
  whatever its wall clock shows. A delayed message is less accurate, so of the messages from one
  leader, the fastest one counts.
- After a restart, it continues from the stored log time and adds the time since then. If the
  machine has not rebooted, the steady clock measures that time. Otherwise, the node's own wall
  clock does: a constant error of that clock has no effect, and downtime is included. If the wall
  clock has gone backwards, no time is added.
- The wall clock may have changed during a reboot. Until a node leads or follows, it therefore
  prefers the log time of any member whose clock is *measured*: it goes back to a leader, through
  steady clocks alone (`adopt`). Nodes ask for these times whenever they connect to each other.

Log time is never behind the last applied entry (`observe`). On the leader, it is not behind any
entry of the log. A new or restored cluster starts with the wall clock of its first leader.
A new namespace starts with the log time of the default group (`begin_at`).

Accuracy: a change of leader moves log time by no more than the latency of the fastest message from
the old leader (some milliseconds) plus the difference between two steady clocks since then. A
reboot adds the amount by which the wall clock was adjusted in the meantime, unless a member with a
measured clock answers. If the leader's wall clock is one minute off, log time follows it within 34
hours.

This module is deterministic: it receives the clocks as arguments. Times are milliseconds since the
Unix epoch.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum_node.machine import Machine, UnknownCommand
from kvorum_node.machine.commands import decode_batch
from kvorum_node.raft.log import RaftLog
from kvorum_node.raft.types import EntryKind, Index
from kvorum_node.storage.layout import ClockReading

SLEW: Final = 2000
"""Slewing adds or removes at most one part in this many of the elapsed time."""

_TOLERANCE: Final = SLEW // 2
"""The leader's log time may fall behind this node's estimate by one part in this many of the
elapsed time: it is slewed, and two steady clocks never run at exactly the same rate."""

_NS: Final = 1_000_000
"""Nanoseconds per millisecond. Calculations use nanoseconds, because slewing changes the time by
less than a millisecond at once."""


def last_logged_ms(log: RaftLog, machine: Machine) -> int:
    """The log time of the last entry that has one, whether it is applied or not. 0: none has."""
    for index in range(log.last_index, max(machine.applied, log.first_index - 1), -1):
        [entry] = log.entries(Index(index), 0, high=Index(index + 1))
        if entry.kind is EntryKind.COMMANDS:
            with suppress(UnknownCommand):  # It only stops the node once it is committed.
                return max(decode_batch(entry).log_time_ms, machine.log_time_ms)
    return machine.log_time_ms


class LogClock:
    def __init__(
        self,
        *,
        wall_ms: Callable[[], int],
        steady_ns: Callable[[], int],
        boot: str = "",
        stored: ClockReading | None = None,
        logged_ms: int = 0,
    ) -> None:
        """Start the clock, or continue from a stored reading.

        Args:
            wall_ms: the wall clock, which may be wrong and may jump.
            steady_ns: a clock that runs at a constant rate and is never adjusted. If possible, it
                also counts while the machine sleeps.
            boot: identifies the boot from which `steady_ns` counts; empty if unknown.
            stored: the last `reading` that was stored; None at the first start.
            logged_ms: the result of `last_logged_ms`.
        """
        self._wall_ms = wall_ms
        self._steady_ns = steady_ns
        self._boot = boot
        # Without a stored clock, the node has only its wall clock. If the node was the leader, it
        # has stamped entries by this clock, and the downtime counts. If it was a follower, it was
        # killed right after its first start, because the Housekeeper stores the first reading at
        # once. The next message from a leader, or the next new entry, then corrects the clock.
        # One case remains: the node is elected before either, and its wall clock is ahead. Log time
        # then jumps forward, as it may with the first leader of a cluster, and records expire too
        # early. Starting at `logged_ms` would avoid this. But then the only node of a cluster
        # would not count its downtime after such a kill, nor the age of a restored snapshot.
        self._logged_ms = logged_ms
        self._known = stored is not None
        self.is_measured = stored is not None and bool(boot) and stored.boot == boot
        """Whether the time goes back to a leader, without an estimate by the wall clock."""
        self._has_restarted = stored is not None
        self._at_ns = steady_ns()
        now_ns = wall_ms() * _NS
        if stored is not None:
            passed_ns = now_ns - stored.wall_ms * _NS
            if self.is_measured:
                passed_ns = self._at_ns - stored.steady_ns
            now_ns = stored.log_time_ms * _NS + max(0, passed_ns)
        self._time_ns = max(now_ns, logged_ms * _NS)
        self._led_since_ms: int | None = None
        """The log time when this node first became the leader."""
        self._term: int | None = None
        """The term of the leader that has sent its log time last; `_heard_ns` is when it
        arrived."""
        self._heard_ns = 0

    def now_ms(self, *, leads: bool) -> int:
        """The current log time.

        Call this regularly (with every tick), because all the time since the last call is counted
        in the current role.

        Args:
            leads: whether this node is the leader.
        """
        at_ns = self._steady_ns()
        time_ns = self._reached_ns(at_ns)
        if leads:
            if self._led_since_ms is None:
                self._led_since_ms, self.is_measured = time_ns // _NS, True
            time_ns = self._slewed_ns(time_ns)
        self._time_ns, self._at_ns = time_ns, at_ns
        return time_ns // _NS

    def peek_ms(self) -> int:
        """Like `now_ms` on the leader, but change nothing. Any thread may call this."""
        return self._slewed_ns(self._reached_ns(self._steady_ns())) // _NS

    def ahead_ms(self) -> int:
        """How far log time is ahead of the wall clock. Negative if it is behind."""
        return self.peek_ms() - self._wall_ms()

    def observe(self, log_time_ms: int) -> None:
        """Take note of the time of an entry: log time is never earlier. 0 is ignored."""
        if not self._known and log_time_ms <= self._logged_ms:
            return  # An entry from before the start does not tell how long the node was down.
        # Without any other information, the time of an entry is better than the wall clock, which
        # may be wrong. But if this node has stamped the entry itself, the time would go back by as
        # long as the entry took to be committed.
        unknown = not self._known and not self._has_stamped(log_time_ms)
        if unknown or log_time_ms * _NS > self._reached_ns(self._steady_ns()):
            self._set(log_time_ms)
        self._known = True

    def begin_at(self, log_time_ms: int) -> None:
        """Replace the time. This is only allowed while no entry of the group has a time."""
        self._time_ns, self._at_ns = log_time_ms * _NS, self._steady_ns()

    def follow(self, log_time_ms: int, *, term: int) -> None:
        """Adopt the log time that the leader of the term has sent.

        With packet loss, the message may be seconds old. It must not set the clock back: if this
        node became the leader, records would live longer by that time.
        """
        at_ns = self._steady_ns()
        time_ns = log_time_ms * _NS
        if term == self._term:
            tolerance_ns = max(0, at_ns - self._heard_ns) // _TOLERANCE
            time_ns = max(time_ns, self._reached_ns(at_ns) - tolerance_ns)
        self._term, self._heard_ns = term, at_ns
        self._known = self.is_measured = True
        self._time_ns, self._at_ns = time_ns, at_ns

    def adopt(self, log_time_ms: int) -> None:
        """Take the measured log time of another member, unless this clock is measured too."""
        if not self.is_measured:
            self._set(log_time_ms)
            self.is_measured = True

    def reading(self) -> ClockReading | None:
        """The reading to store for the next start; None while only the wall clock is known."""
        if not self._known:
            return None
        at_ns = self._steady_ns()
        log_time_ms, wall_ms = self._reached_ns(at_ns) // _NS, self._wall_ms()
        if not self._boot or (self._has_restarted and not self.is_measured):
            # With the boot, the next start would take this estimate for a measured time.
            return ClockReading(log_time_ms, wall_ms)
        return ClockReading(log_time_ms, wall_ms, at_ns, self._boot)

    def _has_stamped(self, log_time_ms: int) -> bool:
        """Whether this node has stamped this time itself, before it had any other information."""
        return self._led_since_ms is not None and log_time_ms >= self._led_since_ms

    def _reached_ns(self, at_ns: int) -> int:
        return self._time_ns + max(0, at_ns - self._at_ns)

    def _slewed_ns(self, reached_ns: int) -> int:
        most = (reached_ns - self._time_ns) // SLEW
        return reached_ns + min(most, max(-most, self._wall_ms() * _NS - reached_ns))

    def _set(self, log_time_ms: int) -> None:
        self._known = True
        self._time_ns, self._at_ns = log_time_ms * _NS, self._steady_ns()
