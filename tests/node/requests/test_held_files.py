"""Tests on a model of a disk that rewrites do no harm while backups and others hold files."""

import asyncio
from contextlib import suppress
from random import Random
from typing import cast

import pytest

from kvorum.limits import MIB
from kvorum_node.requests.space import SpaceMonitor
from kvorum_node.storage.engine import Engine
from kvorum_node.storage.rewrites import must_wait
from tests.support.node.model_disk import MIN_FREE_BYTES, STEP_BYTES, ModelDisk, State, simulate

GIB = 1024 * MIB
HOUR = 3600


async def race(seed: int, state_bytes: int = 0) -> ModelDisk:
    """Write all that fits without rewrites, except for one step of each state. Expect no alarm."""
    random = Random(seed)
    size, parts = random.randint(2, 8) * GIB, random.choice((1, 1, 1, 2, 3))
    state_bytes = state_bytes or int(size * random.uniform(0.25, 0.7)) // parts
    disk = ModelDisk(random, size, [state_bytes] * parts)
    disk.bytes_per_second = random.choice((10, 50, 200)) * MIB
    left = disk.free - MIN_FREE_BYTES - parts * STEP_BYTES
    overwrites, largest = random.choice((0, 0.5, 1)), left // random.choice((20, 60))

    async def hold(state: State) -> None:
        while True:
            await asyncio.sleep(random.expovariate(1 / 60))
            with state.held():
                await asyncio.sleep(random.choice((0.1, 5, 60, HOUR)))

    while left:
        async with disk.monitored() as monitor:
            holders = [asyncio.create_task(hold(state)) for state in 2 * disk.states]
            for _ in range(random.randint(10, 200)):
                written = min(left, random.randint(1, largest), STEP_BYTES)
                state = random.choice(disk.states)
                state.write(written, overwrites=random.random() < overwrites)
                left -= written
                await asyncio.sleep(random.expovariate(1 / 2))
                assert disk.free >= MIN_FREE_BYTES, f"seed {seed} has filled the disk"
                assert not monitor.alarms
            for holder in holders:
                holder.cancel()
    return disk


@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(8, 150), marks=pytest.mark.slow)], ids=str
)
def test_writes_that_fit_without_early_rewrites_also_fit_with_them(seeds: range) -> None:
    async def scenario() -> None:
        disks = [await race(seed) for seed in seeds]
        rewritten = [disk for disk in disks if any(state.copied_bytes for state in disk.states)]
        assert len(rewritten) > len(disks) / 4

    simulate(scenario())


@pytest.mark.slow
def test_they_also_fit_if_rewrites_copy_a_remainder_of_held_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    remainders = []

    def noting(held_bytes: int, max_held_bytes: int, garbage_bytes: int) -> bool:
        waits = must_wait(held_bytes, max_held_bytes, garbage_bytes)
        remainders.append(held_bytes > max_held_bytes and not waits)
        return waits

    async def scenario() -> None:
        for seed in range(200):
            for state_bytes in (MIB, STEP_BYTES):
                await race(seed, state_bytes)

    monkeypatch.setattr("kvorum_node.storage.rewrites.must_wait", noting)
    simulate(scenario())
    assert any(remainders)


def test_the_model_finds_rewrites_that_ignore_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        for seed in range(15):
            await race(seed)

    monkeypatch.setattr("kvorum_node.storage.rewrites.Plan.max_held_bytes", lambda *_, **__: None)
    with pytest.raises(AssertionError, match="has filled the disk"):
        simulate(scenario())


async def overwrite(state: State, size: int, monitor: SpaceMonitor) -> None:
    """Write 4 MiB per second. Raises PermissionError if the node refuses that."""
    for _ in range(size // (16 * MIB)):
        if monitor.alarms:
            raise PermissionError(monitor.alarms[0].message)
        state.write(16 * MIB, overwrites=True)
        await asyncio.sleep(4)


def test_a_rewrite_waits_for_a_hold_of_an_hour_and_needs_no_further_write() -> None:
    async def scenario() -> None:
        disk = ModelDisk(Random(1), 6 * GIB, [2 * GIB, GIB])
        held, other = disk.states
        async with disk.monitored() as monitor:
            with held.held():
                await overwrite(held, GIB, monitor)
                await overwrite(other, 3 * GIB, monitor)  # Its rewrites do not wait.
                rewrites = other.rewrites
                await asyncio.sleep(HOUR)
                assert not held.copied_bytes
                assert other.rewrites <= rewrites + 1
            await asyncio.sleep(60)
            assert (held.rewrites, held.garbage_bytes()) == (1, 0)

    simulate(scenario())


def test_an_alarm_during_a_hold_keeps_the_headroom_and_ends_after_the_hold() -> None:
    async def scenario() -> None:
        disk = ModelDisk(Random(1), 4 * GIB, [2 * GIB + 256 * MIB])
        [state] = disk.states
        async with disk.monitored() as monitor:
            with state.held():
                with suppress(PermissionError):
                    await overwrite(state, 2 * GIB, monitor)
                free = disk.free
                await asyncio.sleep(HOUR)
                assert disk.free == free
                assert [alarm.has_headroom for alarm in monitor.alarms] == [True]
            await asyncio.sleep(60)
            assert not monitor.alarms

    simulate(scenario())


@pytest.mark.parametrize(("disk_gib", "fits"), [(5, True), (4, False)])
def test_held_files_are_copied_for_a_quota_if_they_all_fit(disk_gib: int, *, fits: bool) -> None:
    async def scenario() -> None:
        disk = ModelDisk(Random(1), disk_gib * GIB, [GIB + 768 * MIB])
        [state] = disk.states
        async with disk.monitored(quota_bytes=2 * GIB) as monitor:
            with state.held():
                with suppress(PermissionError):
                    await overwrite(state, GIB, monitor)
                await asyncio.sleep(60)
                assert (bool(state.copied_bytes), not monitor.alarms) == (fits, fits)
            await asyncio.sleep(60)
            assert not monitor.alarms

    simulate(scenario())


@pytest.mark.slow
def test_a_rewrite_of_100_gb_ends_although_holds_keep_interrupting_it() -> None:
    async def scenario() -> None:
        disk = ModelDisk(Random(1), 100 * GIB, [96 * GIB])
        [state] = disk.states
        async with disk.monitored() as monitor:
            while not state.copied_bytes:
                await overwrite(state, 16 * MIB, monitor)
            size = state.size_bytes()
            for _ in range(2 * HOUR // 15):
                await asyncio.sleep(10)
                with state.held():
                    await asyncio.sleep(5)
            assert state.rewrites == 1
            assert state.copied_bytes <= size

    simulate(scenario())


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.slow
def test_each_repeated_snapshot_follows_at_most_one_rewrite(seed: int) -> None:
    """Clients overwrite all the time, so that further rewrites are always due."""

    async def scenario() -> None:
        random, now = Random(seed), asyncio.get_running_loop().time
        disk = ModelDisk(random, 4 * GIB, [GIB])
        [state] = disk.states

        async def overwrite() -> None:
            while True:
                state.write(min(10 * MIB, max(0, disk.free - MIN_FREE_BYTES)), overwrites=True)
                await asyncio.sleep(1)

        async with disk.monitored() as monitor:
            writing = asyncio.create_task(overwrite())
            for _ in range(6):
                with state.held():
                    await asyncio.sleep(random.uniform(170, 200))
                    began = now()  # This hold stands for a backup, which nobody waits for.
                    await monitor.finish_rewrite(cast("Engine", state))
                    assert now() - began <= 2
                before = state.rewrites
                await monitor.finish_rewrite(cast("Engine", state))
                assert state.rewrites == before + 1
                assert state.garbage_bytes() < GIB // 2
            writing.cancel()

    simulate(scenario())
