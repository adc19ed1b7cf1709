"""Tests both windows of a stream together, in simulated time."""

from collections import deque
from dataclasses import dataclass, field

import pytest

from kvorum_node.peers.flow_control import PeerWindow, ReceiveWindow, SendWindow
from kvorumpb.v1.raft_pb2 import PeerMessage


@dataclass
class Counts:
    windows: int = 0
    held_ms: int = 0
    longest_silence_ms: int = 0
    """How long the recipient could have read a message, but had none."""
    delays_ms: list[int] = field(default_factory=list)
    """For each message, the age of its oldest content when it was read."""


class Stream:
    """The sender has something new to send in each step of 5 ms."""

    def __init__(self, latency_ms: int) -> None:
        self.latency_ms = latency_ms
        self._sender, self._recipient = SendWindow(), ReceiveWindow()
        self._messages = deque[tuple[int, int, PeerMessage]]()
        self._windows = deque[tuple[int, PeerWindow]]()
        self._now = self._written_at = self._busy_until = 0

    def run(self, ms: int, *, read_ms: int = 0, is_paused: bool = False) -> Counts:
        counts = Counts()
        for _ in range(ms // 5):
            self._now += 5
            self._write(counts)
            if not is_paused:
                self._read(counts, read_ms)
        return counts

    def _write(self, counts: Counts) -> None:
        while self._windows and self._windows[0][0] <= self._now:
            self._sender.renew(self._windows.popleft()[1])
        if self._sender.is_open:
            self._sender.stamp(message := PeerMessage(), self._now / 1000)
            self._messages.append((self._now + self.latency_ms, self._written_at, message))
            self._written_at = self._now
        else:
            counts.held_ms += 5

    def _read(self, counts: Counts, read_ms: int) -> None:
        now = self._now
        counts.longest_silence_ms = max(counts.longest_silence_ms, now - self._busy_until)
        while self._messages and max(self._messages[0][0], self._busy_until) <= now:
            _, since, message = self._messages.popleft()
            counts.delays_ms.append(now - since)
            self._busy_until = now + read_ms
            if (window := self._recipient.receive(message, 86_400 + now / 1000)) is not None:
                counts.windows += 1
                self._windows.append((now + self.latency_ms, window))


@pytest.mark.parametrize("latency_ms", [0, 100, 400])
def test_a_recipient_that_keeps_up_under_a_cpu_limit_sends_no_windows(latency_ms: int) -> None:
    stream = Stream(latency_ms)
    for _ in range(50):
        for counts in (stream.run(20), stream.run(80, is_paused=True)):
            assert (counts.windows, counts.held_ms) == (0, 0)


@pytest.mark.parametrize("latency_ms", [0, 100])
@pytest.mark.parametrize("read_ms", [10, 50, 200])
def test_a_slow_recipient_has_a_short_delay_and_no_long_silence(
    latency_ms: int, read_ms: int
) -> None:
    stream = Stream(latency_ms)
    first, later = (stream.run(40_000, read_ms=read_ms) for _ in range(2))
    assert max(later.delays_ms) < 2000
    assert max(first.longest_silence_ms, later.longest_silence_ms) <= 2 * latency_ms + 5


@pytest.mark.parametrize("latency_ms", [0, 100])
def test_the_limit_ends_ten_round_trips_after_a_pause(latency_ms: int) -> None:
    stream = Stream(latency_ms)
    stream.run(1000)
    assert stream.run(5000, is_paused=True).held_ms == 0
    assert stream.run(11 * (2 * latency_ms + 5)).windows == 11
    counts = stream.run(5000)
    assert (counts.windows, counts.held_ms) == (0, 0)


def test_the_limit_ends_on_a_link_that_stays_slower() -> None:
    stream = Stream(0)
    stream.run(1000)
    stream.latency_ms = 400
    assert stream.run(30_000).held_ms > 0
    counts = stream.run(5000)
    assert (counts.windows, counts.held_ms) == (0, 0)


@pytest.mark.parametrize("rate", [0.995, 1.005])
def test_diverging_clocks_make_no_message_late(rate: float) -> None:
    window = ReceiveWindow()
    for second in range(1, 1000):
        assert window.receive(PeerMessage(sent_us=second * 1_000_000), second * rate) is None
