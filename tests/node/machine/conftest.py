"""The tests of the state machine run on both storage engines.

`make test` leaves out the repetition on RocksDB. It still compares that engine with a dictionary,
and the machine on it with a model.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum_node.machine import Machine
from kvorum_node.storage.engine import Engine
from tests.support.node.machine_disks import GROUP, Disk, MemoryDisk, RocksDisk


@pytest.fixture(params=["memory", pytest.param("rocks", marks=pytest.mark.slow)])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    disk = MemoryDisk() if request.param == "memory" else RocksDisk(tmp_path)
    yield disk
    disk.close()


@pytest.fixture
def engine(disk: Disk) -> Engine:
    return disk.engine


@pytest.fixture
def machine(engine: Engine) -> Machine:
    return Machine(engine, GROUP)
