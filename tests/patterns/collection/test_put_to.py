"""`put_to` in an `Atomic`: the check of the catalog never looks like a check of the caller."""

import asyncio
import itertools
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import pytest

import kvorum
from kvorum import KV, Conflict, IndexRequired, InvalidArgument, UniqueViolation
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Collection, Index, Queue, Unique, sync
from tests.support.client.round_trips import counting

CUSTOMER = {"customer": Index("customer", type=int)}
CENTS = {"cents": Index("cents", type=int)}


async def toggle_cents(kv: KV, name: str) -> None:
    """Change the catalog, as another process would."""
    operator = Collection(kv, name, indexes=CUSTOMER | CENTS)
    if not await operator.drop_index("cents"):
        await operator.reindex()


async def missing_entries(kv: KV, name: str) -> list[Any]:
    return [one async for one in Collection(kv, name, indexes=CUSTOMER).verify() if one.missing]


@pytest.mark.parametrize("otherwise", [None, "empty", "reads", "writes"])
@pytest.mark.slow
async def test_the_outcome_depends_only_on_the_checks_of_the_caller(
    memory: KV, otherwise: str | None
) -> None:
    """The model: the first false check fails at its position, and changed catalogs do not count."""
    rng = random.Random(1)
    collections = {name: Collection(memory, name, indexes=CUSTOMER) for name in "ab"}
    await memory.put("present", 1)
    for n in range(100):
        steps = [*rng.choices("ab", k=rng.randint(1, 3)), *rng.choices([True, True, False], k=2)]
        rng.shuffle(steps)
        atomic, written = memory.atomic().add(f"first:{n}"), []
        for at, step in enumerate(steps):
            if isinstance(step, bool):
                atomic.check("present", exists=step)
            else:
                await collections[step].put_to(atomic, f"{n}-{at}", {"customer": 1, "cents": n})
                written.append(f"{step}:{n}-{at}")
        if otherwise:
            atomic.otherwise()
        if otherwise in ("reads", "writes"):
            atomic.get("present")
        if otherwise == "writes":
            atomic.add(f"second:{n}")
        for name in rng.sample("ab", rng.randint(0, 2)):
            await toggle_cents(memory, name)

        expected = steps.index(False) if False in steps else None
        if expected is not None and otherwise is None:
            with pytest.raises(Conflict) as conflict:
                await atomic.commit()
            assert (conflict.value.check, conflict.value.key) == (expected, "present")
        else:
            result = await atomic.commit()
            assert (result.succeeded, result.failed_check) == (expected is None, expected)
            if expected is not None and otherwise != "empty":
                assert result.results[0].value == 1
        assert await memory.get_value(f"first:{n}", 0) == (expected is None)
        has_run_otherwise = expected is not None and otherwise == "writes"
        assert await memory.get_value(f"second:{n}", 0) == has_run_otherwise
        assert {await memory.exists(key) for key in written} == {expected is None}
        for name in {key[0] for key in written}:
            assert await missing_entries(memory, name) == []


@pytest.mark.parametrize("holds", [True, False])
@pytest.mark.parametrize("otherwise", [None, "get", "add"])
async def test_round_trips_with_an_unchanged_catalog(
    memory: KV, otherwise: str | None, holds: bool
) -> None:
    atomic = memory.atomic().check("seen", exists=not holds)
    await Collection(memory, "a", indexes=CUSTOMER).put_to(atomic, 1, {"customer": 1})
    atomic.otherwise()
    if otherwise:
        getattr(atomic, otherwise)("repeats")
    with counting(memory) as calls:
        assert (await atomic.commit()).succeeded == holds
    assert calls.count == (2 if otherwise == "add" and not holds else 1)


async def test_a_check_that_holds_again_before_otherwise_is_sent(memory: KV) -> None:
    await memory.put("seen", 1)
    atomic = memory.atomic().check("seen", exists=False)
    await Collection(memory, "a", indexes=CUSTOMER).put_to(atomic, 1, {"customer": 1})
    carry_out = atomic.otherwise().add("repeats")._carry_out

    async def then_delete(*arguments: Any) -> Any:
        result = await carry_out(*arguments)
        await memory.delete("seen")
        return result

    atomic._carry_out = then_delete
    assert (await atomic.commit()).succeeded
    assert (await memory.exists("a:1"), await memory.exists("repeats")) == (True, False)


@dataclass
class Payment:
    customer: int
    cents: int


@pytest.mark.parametrize("type", [None, Payment])
async def test_the_new_entries_are_those_of_the_stored_value(memory: KV, type: Any) -> None:
    payments, atomic = Collection(memory, "a", indexes=CUSTOMER, type=type), memory.atomic()
    reused: Any = {"customer": 1, "cents": 0} if type is None else Payment(1, 0)
    for cents in 1, 2:
        (reused if type is None else vars(reused))["cents"] = cents
        await payments.put_to(atomic, cents, reused, ttl=600)
    await toggle_cents(memory, "a")
    await atomic.commit()
    for cents in 1, 2:
        [found] = await Collection(memory, "a", indexes=CENTS).find("cents", cents)
        assert (found.key, bool(found.expires_at)) == (str(cents), True)


@pytest.mark.parametrize(
    ("index", "error"), [(Index(len), IndexRequired), (Unique("cents", type=int), UniqueViolation)]
)
async def test_a_new_index_refuses_the_commit_like_a_put(
    memory: KV, index: Index, error: type[Exception]
) -> None:
    payments = Collection(memory, "a", indexes=CUSTOMER)
    await payments.put(1, {"customer": 1, "cents": 5})
    await payments.put_to(atomic := memory.atomic().put("seen", 1), 2, {"customer": 1, "cents": 5})
    await Collection(memory, "a", indexes=CUSTOMER | {"new": index}).reindex()
    with pytest.raises(error):
        await atomic.commit()
    assert not await memory.exists("seen")


async def test_a_refused_put_to_leaves_nothing_in_the_transaction(memory: KV) -> None:
    payments, atomic = (
        Collection(memory, "a", indexes=CUSTOMER),
        memory.atomic().put("a:1", 0, index_entries=[]),
    )
    with pytest.raises(InvalidArgument, match="only once"):
        await payments.put_to(atomic, 1, {"customer": 1})
    with pytest.raises(InvalidArgument, match="before otherwise"):
        await payments.put_to(atomic.otherwise(), 2, {"customer": 1})
    await toggle_cents(memory, "a")
    assert (await atomic.commit()).succeeded


async def test_a_job_is_finished_although_the_catalog_has_changed(memory: KV) -> None:
    queue = Queue(memory, "payments")
    await queue.put(1)
    async for job in queue.consume():
        async with job:
            payments, atomic = Collection(memory, "a", indexes=CUSTOMER), memory.atomic()
            await payments.put_to(atomic, 1, {"customer": 1, "cents": 5})
            await toggle_cents(memory, "a")
            await job.finish(atomic)
        break
    assert await Collection(memory, "a", indexes=CENTS).count("cents", 5) == 1


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.asyncio(loop_scope="session")
async def test_each_payment_is_stored_once_while_indexes_change(three_nodes: LocalCluster) -> None:
    """Four threads follow the recipe of docs/outages.md, and each gets every payment."""
    changes = 0

    def write() -> set[int]:
        accepted = set()
        with kvorum.open_sync(three_nodes.target, timeout=60) as kv:
            payments = sync.Collection(kv, "payment", indexes=CUSTOMER)
            for n in itertools.takewhile(lambda n: changes < 12 or n < 30, range(5000)):
                once = kv.atomic().check(f"seen:{n}", exists=False).put(f"seen:{n}", True)
                payments.put_to(once, n, {"customer": n % 7, "cents": n})
                try:
                    once.add("payments").commit()
                except Conflict:
                    assert kv.exists(f"payment:{n}")
                accepted.add(n)
        return accepted

    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        await Collection(kv, "payment", indexes=CUSTOMER).reindex()
        writers = asyncio.gather(*(asyncio.to_thread(write) for _ in range(4)))
        try:
            for changes in range(1, 12):  # noqa: B007 - the writers read it
                await toggle_cents(kv, "payment")
        finally:
            changes = 12
        accepted = set().union(*await writers)
        stored = [entry async for entry in kv.scan("payment:")]
        assert {entry.value["cents"] for entry in stored} == accepted
        assert await kv.get_value("payments") == len(accepted)
        assert await Collection(kv, "payment", indexes=CENTS).count("cents") == len(accepted)


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_commit_is_refused_while_put_to_has_not_finished(
    memory: KV, has_begun: bool
) -> None:
    orders = Collection[Any](memory, "order", indexes=CUSTOMER)
    calls: list[Any] = []

    async def body(writes: Any) -> None:
        writes.put("other", 1)
        call = orders.put_to(writes, 1, {"customer": 1})
        calls.append(asyncio.create_task(call) if has_begun else call)

    with pytest.raises(InvalidArgument, match=r"await collection\.put_to"):
        await memory.transaction().run(body)
    await body(atomic := memory.atomic())
    with pytest.raises(InvalidArgument, match=r"await collection\.put_to"):
        await atomic.commit()
    await asyncio.gather(*calls, return_exceptions=True)
    assert not await memory.exists("other")
    await atomic.commit()
    assert await orders.count("customer", 1) == 1


async def test_a_put_to_whose_error_was_caught_does_not_prevent_the_commit(memory: KV) -> None:
    orders, atomic = Collection[Any](memory, "order", indexes=CUSTOMER), memory.atomic()
    with pytest.raises(InvalidArgument):
        await orders.put_to(atomic, 1, {"customer": "ann"})
    await orders.put_to(atomic=atomic, id=2, value={"customer": 1})
    await atomic.commit()
    assert await orders.count() == 1
    await create_autospec(Collection, instance=True).put_to(atomic, 1, {})


def test_an_asynchronous_put_to_accepts_a_blocking_transaction(tmp_path: Path) -> None:
    async def add(writes: Any, id: int) -> None:
        async with kvorum.open(tmp_path) as kv:
            await Collection(kv, "order", indexes=CUSTOMER).put_to(writes, id, {"customer": 1})

    with kvorum.open_sync(tmp_path) as blocking:
        asyncio.run(add(atomic := blocking.atomic(), 1))
        atomic.commit()
        assert sync.Collection(blocking, "order", indexes=CUSTOMER).count("customer", 1) == 1
