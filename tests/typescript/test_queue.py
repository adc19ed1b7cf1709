"""TypeScript adds and cancels the jobs of Python's workers."""

import asyncio
import json
from pathlib import Path

import pytest

from kvorum.patterns import Queue
from tests.support.client.job_vectors import check_job
from tests.support.client.jobs import finish, take
from tests.support.client.round_trips import counting
from tests.support.node.secured import SecuredNode
from tests.support.sources import ROOT
from tests.support.typescript import Thrown, both

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

MAILS = "new Queue(kv, '{mails}')"


async def test_the_vectors_of_jobs(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        for vector in json.loads((ROOT / "proto/vectors.json").read_bytes())["jobs"]:
            options = "{...options, at: options.at && new Date(options.at)}"
            put = f"new Queue(kv, 'mails').put('a', {options})"
            await check_job(kv, vector, await ts(put, options=vector["options"]))


@pytest.mark.parametrize("partitions", [1, 4])
async def test_a_worker_runs_the_jobs_in_order(
    example: Path, node: SecuredNode, partitions: int
) -> None:
    async with both(example, node, partitions=partitions) as (kv, ts):
        await ts(f"{MAILS}.put('tomorrow', {{delayMs: 86_400_000, priority: 9}})")
        await ts(f"{MAILS}.put('soon', {{delayMs: 1, priority: -1}})")
        await ts(f"Promise.all([...Array(20).keys()].map((n) => {MAILS}.put(n)))")
        await ts(f"{MAILS}.put('x'.repeat(5000), {{priority: 1, at: new Date(0)}})")
        queue, values = Queue(kv, "{mails}"), []
        async for job in queue.consume():
            async with job:
                values.append(job.value)
            if job.value == "soon":
                break
        assert values == ["x" * 5000, *range(20), "soon"]
        assert [job.value for job in (await queue.jobs("delayed")).jobs] == ["tomorrow"]


async def test_keys_and_cancel(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        queue = Queue(kv, "{mails}")
        for key in ("remind:7%", "\0東京"):
            ours = await queue.put(1, key=key, delay=600)
            assert await ts(f"{MAILS}.put(2, {{key}})", key=key) == ours
            with pytest.raises(Thrown, match="UNIQUE_VIOLATION"):
                await ts(
                    f"({MAILS}.putTo((globalThis.c = kv.atomic()), 2, {{key}}), c.commit())",
                    key=key,
                )
            assert await ts(f"{MAILS}.cancel({{key}})", key=key) is True
            theirs = await ts(f"{MAILS}.put(2, {{key}})", key=key)
            assert await queue.put(1, key=key) == theirs
            assert [await ts(f"{MAILS}.cancel(id)", id=theirs) for _ in "ab"] == [True, False]
        assert not await kv.list("queue:")

        # A worker moves a delayed job to a ready place if many are due.
        moved = await ts(f"{MAILS}.put(1, {{delayMs: 600_000}})")
        [place] = await kv.list("queue:{mails}:place:")
        time, urgency = place.key.split(":")[4:6]
        await kv.delete_range("queue:{mails}:hold:")
        await kv.delete(place.key)
        await kv.put(f"queue:{{mails}}:place:ready:{urgency}:{time}:0:{moved}", None)
        assert await ts(f"{MAILS}.cancel(id)", id=moved) is True
        assert not await kv.list("queue:")

        taken = await ts(f"{MAILS}.put(1)")
        async for job in queue.consume(max_attempts=1):
            async with job:
                assert await ts(f"{MAILS}.cancel(id)", id=taken) is False
                raise ValueError("the job dies")
            break
        assert await ts(f"{MAILS}.cancel(id)", id=taken) is False
        assert (await queue.statistics()).dead == 1

        await queue.schedule("daily", 1, cron="@daily")
        for call, error in {
            "cancel({key: 'daily'})": "has a schedule",
            "cancel('daily')": "pass { key }",
            "cancel({key: undefined})": "TypeError",
            "put(1, {delay: 5})": "TypeError",
            "put(1, {at: '2100-01-01'})": "a Date",
            "put(1, {at: new Date(), delayMs: 1})": "either",
        }.items():
            with pytest.raises(Thrown, match=error):
                await ts(f"{MAILS}.{call}")


async def test_debounce(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        queue = Queue(kv, "{mails}")
        assert await ts(f"{MAILS}.putNew('a', {{key: 'k'}})")
        assert await ts(f"{MAILS}.putNew('b', {{key: 'k'}}).then(String)") == "undefined"
        await ts(
            f"Promise.all([1, 2, 3].map((n) => {MAILS}.debounce(n, {{key: 'k', delayMs: 9e6}})))"
        )
        await ts(f"{MAILS}.debounce('c', {{key: 'k', delayMs: 0}})")
        async with await take(queue) as job:
            for value in "de":
                last = await ts(f"{MAILS}.debounce(value, {{key: 'k', delayMs: 1}})", value=value)
            # While a worker that has taken a job too early puts it back, its place is missing.
            [place] = await kv.list("queue:{mails}:place:later:", keys_only=True)
            await kv.delete(place.key)
            last = await ts(f"{MAILS}.debounce('e', {{key: 'k', delayMs: 1}})")
            record = await kv.get(f"queue:{{mails}}:job:{last}")
            assert record is not None
            assert (job.value, json.loads(record.metadata)["follows"]) == ("c", job.id)
        assert await finish(queue, 1) == ["e"]
        assert not await kv.list("queue:")


async def test_a_burst_of_both_languages_leaves_one_job(example: Path, node: SecuredNode) -> None:
    burst = f"""(async () => {{
        let calls = 0;
        for (const name of ['txn', 'list']) {{
            const send = kv[name];
            kv[name] = function (...given) {{ return calls++, send.apply(this, given); }};
        }}
        const call = (n) => {MAILS}.debounce(n, {{key: 'k', delayMs: 9e6}});
        await Promise.all([...Array(250).keys()].map(call));
        return calls;
    }})()"""
    async with both(example, node) as (kv, ts):
        queue = Queue(kv, "{mails}")
        with counting(kv) as round_trips:
            ours = (queue.debounce(n, key="k", delay=9000) for n in range(250))
            theirs, *_ = await asyncio.gather(ts(burst), *ours)
        assert [job.value for job in (await queue.jobs("delayed")).jobs] == [249]
        assert 0 < theirs + round_trips.count <= 30


async def test_a_call_does_not_lose_against_one_that_has_returned_before_it(
    example: Path, node: SecuredNode
) -> None:
    begin = f"""new Promise((hasRead) => {{
        const list = kv.list;
        kv.list = async function (...given) {{
            kv.list = list;
            const page = await list.apply(this, given);
            await new Promise((resolve) => ((globalThis.resume = resolve), hasRead(0)));
            return page;
        }};
        globalThis.call = (value) => {MAILS}.debounce(value, {{key: 'k', delayMs: 9e6}});
        call('oldest');
    }})"""
    async with both(example, node) as (kv, ts):
        queue = Queue(kv, "{mails}")
        await ts(begin)
        await queue.debounce("rival", key="k", delay=9000)
        await ts("[call('newest'), resume()][0]")
        assert [job.value for job in (await queue.jobs("delayed")).jobs] == ["newest"]


@pytest.mark.parametrize("group", [None, "chat:7%"])
async def test_debounce_keeps_the_group_and_the_maximum(
    example: Path, node: SecuredNode, group: str | None
) -> None:
    async with both(example, node) as (kv, ts):
        queue = Queue(kv, "{mails}")

        async def call(value: str, max_delay_ms: int) -> str:
            options = f"{{key: 'k', delayMs: 9e6, maxDelayMs: {max_delay_ms}}}"
            return await ts(f"{MAILS}.debounce(value, {options})", value=value)

        first = await queue.get(await queue.debounce("a", key="k", delay=600, group=group))
        second = await queue.get(await call("b", 600_000))
        assert (abs(second.due_at - first.due_at).total_seconds() < 0.01, second.group) == (
            True,
            group,
        )
        due = await call("c", 0)
        await asyncio.sleep(0.002)  # The time of the job is in the past.
        assert await call("d", 0) == due
        async with await take(queue) as job:
            successor = await call("e", 600_000)
            raise ValueError("it is not retried")
        assert (job.value, await queue.get(due)) == ("d", None)
        assert await queue.debounce("f", key="k", delay=600, max_delay=0) != successor
        assert await finish(queue, 1) == ["f"]


async def test_groups(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        queue, group = Queue(kv, "{mails}"), "chat:7%"
        assert [await ts(f"{MAILS}.pause(g)", g=group) for _ in "ab"] == [True, False]
        first = await ts(f"{MAILS}.put(1, {{group, delayMs: 9e6}})", group=group)
        await queue.put(2, group=group)
        puts = f"[3, 4, 5].map((n) => {MAILS}.putTo(c, n, {{group, key: `${{n}}`}}))"
        await ts(f"(globalThis.c = kv.atomic(), {puts}, c.commit().then(() => 0))", group=group)
        assert [(one.name, one.jobs) for one in (await queue.statistics()).paused_groups] == [
            (group, 5)
        ]
        assert [await ts(f"{MAILS}.resume(g)", g=group) for _ in "ab"] == [True, False]
        await queue.put(0)
        assert await finish(queue, 1) == [0]  # This worker also admits the delayed job.
        assert await ts(f"{MAILS}.cancel(id)", id=first) is True
        assert await ts(f"{MAILS}.cancel({{key: '4'}})") is True
        assert await finish(queue, 3) == [2, 3, 5]
        await queue.run(print, until_empty=True)
        assert not await kv.list("queue:")
        with pytest.raises(Thrown, match="1 to 128 bytes"):
            await ts(f"{MAILS}.put(1, {{group: ''}})")
