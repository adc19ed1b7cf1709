"""A client process, whose tasks call the cluster through the client library and record each call.

    python -m tools.chaos.client TARGET NAME DIRECTORY GROUPS CALLS_PER_SECOND [UNREACHABLE...]

The calls are written to NAME.jsonl in the folder of their group, and those to keys with a TTL to
NAME.leases.jsonl. Calls to a partition go to the whole namespace, and their keys select it.
After SIGTERM, the process completes its calls and exits. The keys:

    r<epoch>:<i>   registers: put, get, delete, and put if the revision has not changed
    p<epoch>:<i>   pairs: written and read together, in transactions
    n<epoch>:<i>   counters: their sums show whether each add was applied once
    t<epoch>:<i>   leases: put with a TTL, touched, and read before and after they expire
    t<round>:all   all clients read this key again and again at the moment of its expiry
    ledger:...     a new key for each write: all acknowledged writes must exist at the end

Each epoch lasts EPOCH_SECONDS and uses new keys. The history of a single key is therefore short,
which makes the checker fast. Each value is written only once.

The client SPREADING sends its calls to random nodes, as if a busy leader had named them.
"""

import asyncio
import itertools
import random
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, get_args

import kvorum
from kvorum._base.network import endpoint
from kvorum._transport.cluster import advice
from kvorum._transport.cluster.backend import ClusterBackend
from tools.chaos.groups import Group, from_argument
from tools.chaos.leases import LEASES, LeaseCall, LeaseRecorder, Way
from tools.chaos.leases import to_line as lease_to_line
from tools.chaos.watches import PAIRS
from tools.linearizability.histories import Record, Recorder, to_line
from tools.linearizability.kvorum_model import Add, Check, Committed, Delete, Get, Put, Seen
from tools.support.port_forwards import unreachable

TASKS: Final = 4
CALL_SECONDS: Final = 4.0
EPOCH_SECONDS: Final = 10.0
REGISTERS: Final = 3
COUNTERS: Final = 2
LEASES_PER_EPOCH: Final = 30
LEASE_SECONDS: Final = (1.0, 3.0, 8.0)
"""The possible TTLs."""
ROUND_SECONDS: Final = 2.0
ROUND_WRITER: Final = "c1"
ROUND_READS_SECONDS: Final = (-0.2, -0.1, -0.03, 0.0, 0.005, 0.01, 0.02, 0.05, 0.2)
"""When the key of a round is read, counted from its earliest possible expiry."""
LEDGER: Final = "ledger:"
LEDGER_PADDING: Final = "." * 1000
"""Makes the log of the nodes grow by tens of KB per second, so that it is truncated often."""
SPREADING: Final = "c2"
SPREADING_SECONDS: Final = 1.0


class Caller:
    """One task, which makes one call at a time."""

    def __init__(
        self, recorder: Recorder, leases: LeaseRecorder, name: str, tag: str, chance: random.Random
    ) -> None:
        self._tag = tag
        self._recorder = recorder
        self._leases = leases
        self._chance = chance
        self._values: Iterator[str] = (f"{name}-{number}" for number in itertools.count(1))
        self._seen: dict[str, int] = {}
        """The last revision that was read, by register. 0 if the key was absent."""

    async def call(self) -> None:
        """Make one random call."""
        epoch, tag = int(time.monotonic() / EPOCH_SECONDS), self._tag
        register = f"r{epoch}:{self._chance.randrange(REGISTERS)}{tag}"
        counter = f"n{epoch}:{self._chance.randrange(COUNTERS)}{tag}"
        first, second = f"{PAIRS}{epoch}:1{tag}", f"{PAIRS}{epoch}:2{tag}"
        recorder, value = self._recorder, next(self._values)
        draw = self._chance.random()
        if draw < 0.24:
            self._note(register, await recorder.get(register))
        elif draw < 0.37:
            await recorder.put(register, value)
            await recorder.get(register)  # a follower does not know yet that the put is committed
        elif draw < 0.50:
            revision = self._seen.pop(register, 0)
            check = Check(register, revision=revision)
            await recorder.transact(Put(register, value), checks=[check])
        elif draw < 0.55:
            await recorder.transact(Delete(register))
        elif draw < 0.60:
            await recorder.transact(Put(first, value), Put(second, value))
        elif draw < 0.65:
            await recorder.transact(Get(first), Get(second))
        elif draw < 0.70:
            await recorder.transact(Add(counter, 1))
        elif draw < 0.75:
            await recorder.add(counter, 1)
        elif draw < 0.78:
            await recorder.get(counter)
        elif draw < 0.88:
            await recorder.put(f"{LEDGER}{value}{tag}", f"{value}{LEDGER_PADDING}")
        else:
            await self._call_lease(epoch, value)

    async def _call_lease(self, epoch: int, value: str) -> None:
        """Make a random call to a lease. Reads also use the previous epoch, whose keys expire."""
        leases, chance = self._leases, self._chance
        number = f"{chance.randrange(LEASES_PER_EPOCH)}{self._tag}"
        seconds = chance.choice(LEASE_SECONDS)
        draw = chance.random()
        if draw < 0.30:
            await leases.put(f"{LEASES}{epoch}:{number}", value, seconds)
        elif draw < 0.45:
            await leases.touch(f"{LEASES}{epoch}:{number}", seconds)
        elif draw < 0.75:
            await leases.get(f"{LEASES}{epoch - chance.randrange(2)}:{number}")
        else:
            await leases.ttl(f"{LEASES}{epoch - chance.randrange(2)}:{number}")

    def _note(self, register: str, record: Record) -> None:
        match record.operation.response:
            case Committed(_, (Seen() as seen,)):
                self._seen[register] = seen.revision
            case Committed(_, (None,)):
                self._seen[register] = 0


async def read_at_expiry(
    leases: LeaseRecorder, name: str, tag: str, stopping: asyncio.Event
) -> None:
    """In each round, one key expires. Random reads would rarely come close to that moment."""
    chance, ttl = random.Random(name + tag), ROUND_SECONDS / 2
    while not stopping.is_set():
        number = int(time.monotonic() / ROUND_SECONDS) + 1
        key, begins = f"{LEASES}{number}:all{tag}", number * ROUND_SECONDS
        await asyncio.sleep(begins - time.monotonic())
        if name == ROUND_WRITER:
            await leases.put(key, key, ttl)
        for offset in ROUND_READS_SECONDS:
            await asyncio.sleep(begins + ttl + offset - time.monotonic())
            await leases.get(key, chance.choice(get_args(Way)))


async def spread_calls(kv: kvorum.KV, stopping: asyncio.Event) -> None:
    """Name another node at regular intervals, also nodes that have just failed."""
    endpoint.AVOID_SECONDS = 0.0  # type: ignore[misc]  # only in this process
    advice.ADVICE_SECONDS = SPREADING_SECONDS  # type: ignore[attr-defined]  # the same
    backend = (await kv._backend.connection.resolver()).root
    assert isinstance(backend, ClusterBackend)
    chance, connections = random.Random(SPREADING), backend._connections
    while not stopping.is_set():
        for group in {backend, *connections.groups.values()}:
            group.advice.advise(chance.choice(list(connections.cluster.endpoints)))
        await asyncio.sleep(SPREADING_SECONDS)


async def call_group(
    kv: kvorum.KV, group: Group, name: str, folder: Path, *, rate: float, stopping: asyncio.Event
) -> None:
    """Call one group with TASKS tasks, which make `rate` calls per second together."""
    kv = kv.namespace(group.namespace)

    async def call_on_and_on(client: str, recorder: Recorder, leases: LeaseRecorder) -> None:
        chance = random.Random(f"{client} {group.name}")
        caller = Caller(recorder, leases, client, group.tag, chance)
        while not stopping.is_set():
            await caller.call()
            await asyncio.sleep(chance.expovariate(rate / TASKS))

    with (
        (folder / f"{name}.jsonl").open("w", buffering=1) as file,
        (folder / f"{name}.leases.jsonl").open("w", buffering=1) as lease_file,
    ):

        def note(record: Record) -> None:
            file.write(to_line(record) + "\n")

        def note_lease(call: LeaseCall) -> None:
            lease_file.write(lease_to_line(call) + "\n")

        async with asyncio.TaskGroup() as tasks:
            for number in range(1, TASKS + 1):
                client = f"{name}.{number}"
                recorder = Recorder(kv, client=client, note=note)
                leases = LeaseRecorder(kv, client=client, note=note_lease)
                tasks.create_task(call_on_and_on(client, recorder, leases))
            leases = LeaseRecorder(kv, client=f"{name}.0", note=note_lease)
            tasks.create_task(read_at_expiry(leases, name, group.tag, stopping))


async def run(
    target: str, name: str, directory: Path, groups: Sequence[Group], calls_per_second: float
) -> None:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    rate = calls_per_second / len(groups)
    async with kvorum.open(target, timeout=CALL_SECONDS) as kv, asyncio.TaskGroup() as tasks:
        if name == SPREADING:
            tasks.create_task(spread_calls(kv, stopping))
        for group in groups:
            folder = group.folder(directory)
            tasks.create_task(call_group(kv, group, name, folder, rate=rate, stopping=stopping))


if __name__ == "__main__":
    target, name, directory, groups, rate, *addresses = sys.argv[1:]
    with unreachable(addresses):
        asyncio.run(run(target, name, Path(directory), from_argument(groups), float(rate)))
