"""Tests the log clock with different rates, jumps and restarts, on clocks that the test sets."""

import math

import pytest

from kvorum_node.group.log_clock import SLEW, LogClock
from kvorum_node.storage.layout import ClockReading

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
NOW = 1_700_000_000_000


class Machine:
    """A machine with a wall clock that may be wrong, and a steady clock."""

    def __init__(self, skew_ms: int = 0, booted_ms: int = 77) -> None:
        self.wall_ms = NOW + skew_ms
        self.steady_ns = booted_ms * 1_000_000

    def wait(self, ms: float, *, rate: float = 1.0) -> None:
        self.wall_ms += round(ms)
        self.steady_ns += round(ms * rate * 1_000_000)

    def clock(
        self, stored: ClockReading | None = None, logged_ms: int = 0, boot: str = ""
    ) -> LogClock:
        return LogClock(
            boot=boot,
            wall_ms=lambda: self.wall_ms,
            steady_ns=lambda: self.steady_ns,
            stored=stored,
            logged_ms=logged_ms,
        )


def test_a_new_cluster_starts_with_the_wall_clock_of_its_leader() -> None:
    assert Machine().clock().now_ms(leads=True) == NOW


@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize("jump_ms", [-30 * MINUTE, 30 * MINUTE])
def test_a_jump_of_the_wall_clock_does_not_change_log_time(leads: bool, jump_ms: int) -> None:
    machine = Machine()
    clock = machine.clock()
    machine.wait(1000)
    machine.wall_ms += jump_ms
    passed = clock.now_ms(leads=leads) - NOW
    assert abs(passed - 1000) <= 1000 // SLEW + 1


@pytest.mark.parametrize("skew_ms", [-10 * MINUTE, 10 * MINUTE])
def test_a_new_leader_continues_log_time_whatever_its_wall_clock_shows(
    skew_ms: int,
) -> None:
    follower = Machine(skew_ms)
    clock = follower.clock()
    clock.observe(NOW)
    follower.wait(5000)
    assert clock.now_ms(leads=False) == NOW + 5000
    follower.wait(1000)
    taken_over = clock.now_ms(leads=True)
    assert abs(taken_over - (NOW + 6000)) <= 1


def test_the_leaders_time_replaces_an_estimate() -> None:
    """The wall clock was set while the node was down, so the node's estimate is an hour ahead."""
    node = Machine(HOUR)
    clock = node.clock(stored=ClockReading(NOW, NOW))
    assert clock.now_ms(leads=False) == NOW + HOUR
    clock.follow(NOW + 3, term=1)
    node.wait(10)
    assert clock.now_ms(leads=False) == NOW + 13


def test_a_delayed_message_does_not_set_the_clock_back() -> None:
    node = Machine()
    clock = node.clock()
    clock.follow(NOW - 400, term=3)  # the first message is delayed, too
    node.wait(100)
    clock.follow(NOW + 100, term=3)
    for _ in range(8):
        node.wait(1000)
        clock.follow(NOW + 100, term=3)  # packets are lost and retransmitted
    assert NOW + 8080 <= clock.now_ms(leads=False) <= NOW + 8100


def test_a_new_leader_can_set_the_clock_back() -> None:
    """The new leader defines log time, even if this node has a better estimate."""
    node = Machine()
    clock = node.clock()
    clock.follow(NOW, term=3)
    node.wait(1000)
    clock.follow(NOW + 400, term=4)
    assert clock.now_ms(leads=False) == NOW + 400


@pytest.mark.parametrize("rate", [1 - 1 / SLEW, 1 + 1 / SLEW])
def test_a_follower_keeps_up_with_a_slewing_leader(rate: float) -> None:
    node = Machine()
    clock = node.clock()
    clock.follow(NOW, term=3)
    for second in range(1, 3601):
        node.wait(900)
        clock.now_ms(leads=False)  # at every tick
        node.wait(100)
        clock.follow(round(NOW + second * 1000 * rate), term=3)
    assert abs(clock.now_ms(leads=False) - (NOW + 3_600_000 * rate)) <= 2


def test_the_clock_is_never_behind_applied_entries() -> None:
    node = Machine(-HOUR)
    assert node.clock(logged_ms=NOW).now_ms(leads=True) == NOW
    clock = node.clock()
    clock.observe(NOW + 5)
    assert clock.now_ms(leads=True) == NOW + 5


def test_the_first_entry_does_not_set_its_leader_back() -> None:
    machine = Machine()
    clock = machine.clock()
    stamped = clock.now_ms(leads=True)
    machine.wait(40)
    clock.observe(stamped)
    assert clock.now_ms(leads=True) == NOW + 40
    assert clock.reading() is not None


def test_a_former_leader_without_commits_adopts_the_time_of_others() -> None:
    machine = Machine(10 * MINUTE)
    clock = machine.clock()
    clock.now_ms(leads=True)
    machine.wait(40)
    clock.observe(NOW)
    assert clock.now_ms(leads=True) == NOW


def test_replayed_entries_do_not_set_the_clock_back() -> None:
    node = Machine()
    clock = node.clock(stored=ClockReading(NOW, NOW - HOUR))
    clock.observe(NOW - DAY)
    assert clock.now_ms(leads=False) == NOW + HOUR


@pytest.mark.parametrize("skew_ms", [-10 * MINUTE, 0, 10 * MINUTE])
def test_after_a_reboot_the_wall_clock_measures_the_downtime(skew_ms: int) -> None:
    node = Machine(skew_ms)
    clock = node.clock()
    clock.follow(NOW, term=1)
    stored = clock.reading()
    node.wait(20 * MINUTE)
    node.steady_ns = 3  # the machine has rebooted
    assert node.clock(stored, logged_ms=NOW).now_ms(leads=True) == NOW + 20 * MINUTE


@pytest.mark.parametrize("jump_ms", [-DAY, DAY])
def test_without_a_reboot_the_steady_clock_measures_the_downtime(
    jump_ms: int,
) -> None:
    machine = Machine()
    clock = machine.clock(boot="a")
    clock.follow(NOW, term=1)
    machine.wait(10)
    stored = clock.reading()
    assert stored == ClockReading(NOW + 10, NOW + 10, machine.steady_ns, "a")
    machine.wait(5000)
    machine.wall_ms += jump_ms
    assert machine.clock(stored, boot="a").now_ms(leads=False) == NOW + 5010


@pytest.mark.parametrize("boot", ["", "b"])
def test_with_another_boot_id_the_wall_clock_measures_the_downtime(boot: str) -> None:
    stored = ClockReading(NOW, NOW, Machine().steady_ns, "a")
    machine = Machine()
    machine.wall_ms += HOUR
    assert machine.clock(stored, boot=boot).now_ms(leads=False) == NOW + HOUR


@pytest.mark.parametrize("jump_ms", [-9 * HOUR, 9 * HOUR])
def test_an_estimate_after_a_reboot_is_replaced_by_the_first_measured_time(jump_ms: int) -> None:
    machine = Machine(jump_ms)
    clock = machine.clock(ClockReading(NOW, NOW, 5, "a"), boot="b")
    clock = machine.clock(clock.reading(), boot="b")  # A restart does not confirm the estimate.
    clock.adopt(NOW + 7)
    clock.adopt(NOW + HOUR)
    assert clock.now_ms(leads=False) == NOW + 7
    assert machine.clock(clock.reading(), boot="b").is_measured


def test_a_node_that_has_led_or_followed_adopts_no_time() -> None:
    leader, follower = (Machine().clock(ClockReading(NOW, NOW, 5, "a"), boot="b") for _ in "ab")
    leader.now_ms(leads=True)
    follower.follow(NOW, term=1)
    for clock in (leader, follower):
        clock.adopt(NOW - HOUR)
        assert clock.now_ms(leads=False) == NOW


def test_a_steady_clock_that_went_backwards_is_ignored() -> None:
    machine = Machine()
    stored = ClockReading(NOW, NOW, machine.steady_ns + 1_000_000, "a")
    assert machine.clock(stored, boot="a").now_ms(leads=False) == NOW


def test_two_readings_differ_by_their_effect_on_the_next_start() -> None:
    one = ClockReading(NOW, NOW, 0, "a")
    assert one.differs_ms(ClockReading(NOW + 70, NOW + 70, 70_000_000, "a")) == 0
    assert one.differs_ms(ClockReading(NOW + 70, NOW + 77, 70_000_000, "a")) == 7
    assert one.differs_ms(ClockReading(NOW + 70, NOW + 70, 77_000_000, "a")) == 7
    assert one.differs_ms(ClockReading(NOW, NOW, 0, "b")) == math.inf
    assert ClockReading(NOW, NOW).differs_ms(ClockReading(NOW + 70, NOW + 77)) == 7


def test_a_wall_clock_that_went_backwards_adds_no_time() -> None:
    node = Machine()
    clock = node.clock()
    clock.follow(NOW + 5, term=1)
    stored = clock.reading()
    node.wall_ms -= 40 * DAY
    assert node.clock(stored).now_ms(leads=True) == NOW + 5


def test_an_unconfirmed_wall_clock_is_not_stored() -> None:
    clock = Machine().clock()
    assert clock.reading() is None
    clock.observe(NOW)
    assert clock.reading() == ClockReading(NOW, NOW)


@pytest.mark.parametrize("skew_ms", [-10 * MINUTE, 10 * MINUTE])
def test_log_time_is_slewed_to_the_leaders_wall_clock(
    skew_ms: int,
) -> None:
    leader = Machine(skew_ms)
    clock = leader.clock()
    clock.follow(NOW, term=1)
    before = clock.now_ms(leads=True)
    for _ in range(10_000):
        leader.wait(50)
        now = clock.now_ms(leads=True)
        assert 49 <= now - before <= 51
        before = now
    drifted = before - (NOW + 10_000 * 50)
    assert abs(drifted) == 10_000 * 50 // SLEW
    assert (drifted > 0) == (skew_ms > 0)
    leader.wait(2000 * 10 * MINUTE)
    assert clock.now_ms(leads=True) == leader.wall_ms
    leader.wait(DAY)
    assert clock.now_ms(leads=True) == leader.wall_ms


@pytest.mark.parametrize("rate", [1 - 1e-4, 1 + 1e-4])
def test_drift_of_the_steady_clock_is_corrected(rate: float) -> None:
    leader = Machine()
    clock = leader.clock()
    for _ in range(90 * 24):
        leader.wait(HOUR, rate=rate)
        assert abs(clock.now_ms(leads=True) - leader.wall_ms) <= 1


def test_log_time_is_continuous_across_leaders_with_different_clocks() -> None:
    """The leader changes every second, between nodes with wrong clocks."""
    machines = [Machine(skew) for skew in (-7 * MINUTE, 0, 9 * MINUTE)]
    clocks = [machine.clock() for machine in machines]
    log_time = clocks[0].now_ms(leads=True)
    begin, turns = log_time, 600
    for turn in range(turns):
        leader = turn % 3
        for _ in range(10):
            for machine in machines:
                machine.wait(100)
            stamped = clocks[leader].now_ms(leads=True)
            assert log_time < stamped <= log_time + 105
            log_time = stamped
            for clock in clocks:
                clock.observe(log_time)
    assert abs(log_time - begin - turns * 1000) <= turns * 1000 // SLEW + turns
