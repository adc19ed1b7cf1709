"""Concurrent sign-ups, and writers whose leaders are killed: the index always matches the records.

The usual code, which checks and then writes with three puts, gives one e-mail address to two users.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

import kvorum
from kvorum import KV, Conflict, UniqueViolation
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Collection, Index, Unique
from tests.support.cluster.workload import agreed_content, until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

SIGN_UPS = 100
MAIL = "alice@example.org"

SEED = 20261125
WRITERS = 8
KILLS = 2
PROGRESS = 100
IDS = [f"id:{number}" for number in range(12)]
MAILS = [f"mail{number}" for number in range(8)]
CITIES = ["Oslo", "Rome", None]


@pytest_asyncio.fixture(loop_scope="session")
async def kv(three_nodes: LocalCluster) -> AsyncIterator[KV]:
    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        yield kv


def collection(kv: KV) -> Collection[Any]:
    return Collection(kv, "user", indexes={"email": Unique("email"), "city": Index("city")})


async def test_one_of_a_hundred_sign_ups_with_the_same_address_succeeds(
    three_nodes: LocalCluster, kv: KV
) -> None:
    async with kvorum.open(three_nodes.target, timeout=60) as other:
        programs = [collection(kv), collection(other)]
        for users in programs:
            await users.count("email", MAIL)
        results: list[str | UniqueViolation] = []
        half = asyncio.Event()

        async def sign_up(number: int) -> None:
            users = programs[number % 2]
            if number >= SIGN_UPS // 2:
                await half.wait()
            try:
                await users.create(f"{number}", {"email": MAIL, "name": f"{number}"})
            except UniqueViolation as error:
                results.append(error)
            else:
                results.append(f"{number}")

        async with asyncio.TaskGroup() as tasks:
            for number in range(SIGN_UPS):
                tasks.create_task(sign_up(number))
            leader = await three_nodes.leader()
            three_nodes.kill(leader)  # the calls of the first half are in flight or answered
            half.set()
        await three_nodes.restart(leader)
        [winner] = [one for one in results if isinstance(one, str)]
        losers = [one for one in results if isinstance(one, UniqueViolation)]
        assert len(losers) == SIGN_UPS - 1
        assert {(one.index, one.value, one.owner) for one in losers} == {("email", MAIL, winner)}
        assert [entry.key async for entry in programs[0].scan()] == [winner]
        assert await programs[1].count("email", MAIL) == 1
    await agreed_content(three_nodes)


class Usual:
    """Users with the usual code: check whether the address is free, then put the user and the
    address."""

    def __init__(self, kv: KV, everyone_has_looked: asyncio.Barrier) -> None:
        self._kv = kv
        self._everyone_has_looked = everyone_has_looked

    async def create(self, name: str, user: dict[str, str]) -> bool:
        taken = await self._kv.get(f"email:{user['email']}")
        await self._everyone_has_looked.wait()
        if taken is not None:
            return False
        await self._kv.put(f"usual:{name}", user)
        await self._kv.put(f"email:{user['email']}", name)
        return True


async def test_the_usual_code_lets_all_sign_ups_succeed(kv: KV) -> None:
    users = Usual(kv, asyncio.Barrier(SIGN_UPS))
    results = await asyncio.gather(
        *(users.create(f"{number}", {"email": MAIL}) for number in range(SIGN_UPS))
    )
    assert sum(results) == SIGN_UPS  # only one should have succeeded
    assert len([entry async for entry in kv.scan("usual:")]) == SIGN_UPS
    assert await kv.get(f"email:{MAIL}") is not None  # the index finds only one of them


class Writers:
    """Perform random operations inside of `async with`. Each writer records its results."""

    def __init__(self, users: Collection[Any]) -> None:
        self._users = users
        self._stopping = False
        self.done = 0
        self.refused = 0

    async def run(self) -> None:
        await asyncio.gather(*(self._write(number) for number in range(WRITERS)))

    def stop(self) -> None:
        self._stopping = True

    async def progress(self) -> None:
        goal = self.done + PROGRESS

        async def is_reached() -> bool:
            return self.done >= goal

        await until(is_reached)

    async def _write(self, number: int) -> None:
        chance = random.Random(SEED + number)
        while not self._stopping:
            try:
                await self._operate(chance)
            except UniqueViolation, Conflict:
                self.refused += 1
            self.done += 1

    async def _operate(self, chance: random.Random) -> None:
        one = chance.choice(IDS)
        fields = {"email": chance.choice(MAILS), "city": chance.choice(CITIES)}
        match chance.choice(("create", "create", "short", "put", "update", "update", "delete")):
            case "create":
                await self._users.create(one, fields)
            case "short":
                await self._users.create(one, fields, ttl=chance.choice((0.01, 0.2, 300)))
            case "put":
                await self._users.put(one, fields)
            case "update":
                name = chance.choice(("email", "city"))
                await self._users.update(one, {name: fields[name]})
            case _:
                await self._users.delete(one)


async def assert_the_indexes_are_what_the_records_say(kv: KV, users: Collection[Any]) -> None:
    """Compare both directions. Nothing may be written in the meantime, because indexes have no
    history."""
    records = {entry.key: entry.value async for entry in users.scan()}
    for index in ("email", "city"):
        found = sorted([(entry.index_value, entry.key) async for entry in users.scan(index)])
        wanted = [(value[index], name) for name, value in records.items() if value[index]]
        assert found == sorted(wanted)
    assert len({value["email"] for value in records.values()}) == len(records)
    assert [found async for found in users.verify()] == []
    for name, value in records.items():
        owner = await users.get_by("email", value["email"])
        assert owner is not None
        assert owner.key == name


async def test_the_index_matches_the_records_after_leaders_were_killed(
    three_nodes: LocalCluster, kv: KV
) -> None:
    users = collection(kv)
    writers = Writers(users)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(writers.run())
        await writers.progress()
        for _ in range(KILLS):
            leader = await three_nodes.leader()
            three_nodes.kill(leader)
            await writers.progress()
            await three_nodes.restart(leader)
            await writers.progress()
        writers.stop()

    async def nobody_expires() -> bool:
        """Whether all records with a short TTL have expired, so that the others can be compared."""
        return not [
            entry.key
            async for entry in users.scan()
            if (await kv.ttl(users.key(entry.key)) or 9) < 2
        ]

    await until(nobody_expires)
    await assert_the_indexes_are_what_the_records_say(kv, users)
    assert writers.refused > 0
    assert await users.count() > 0
    await agreed_content(three_nodes)
