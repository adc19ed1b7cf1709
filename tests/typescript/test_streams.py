"""Writers and readers in TypeScript and in Python share streams."""

import asyncio
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from random import Random

import pytest

import kvorum
from kvorum import StreamFailed
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.integrations.sse import server_sent_events
from kvorum.patterns import Stream
from kvorum.patterns.stream.layout import prefix_of
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both, connected
from tests.support.web.events import parse_events

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

TAKE = """(async () => {
    const found = [];
    for await (const {id, value} of new Stream(kv, name).read({after})) {
        if (found.push([id, value]) === count) break;
    }
    return found;
})()"""


@pytest.mark.parametrize("partitions", [1, 3])
async def test_both_languages_have_the_same_entries_and_errors(
    example: Path, node: SecuredNode, partitions: int
) -> None:
    async with both(example, node, partitions=partitions) as (kv, ts):
        for name in ("chat:7", "{}ü%", "{tag}"):
            ours, theirs = Stream(kv, name, max_length=3), "new Stream(kv, name, {maxLength: 3})"
            ids = [await ours.append(0)]
            # They keep the order of their calls.
            ids += await ts(f"Promise.all([1, 2, 3].map((n) => {theirs}.append(n)))", name=name)
            appending = f"kv.transaction((txn) => {theirs}.appendTo(txn, 4))"
            await ts(appending, name=name)
            newest = [{"id": one.id, "value": one.value} for one in await ours.last(9)]
            assert [one["value"] for one in newest] == [2, 3, 4]
            assert [one["id"] for one in newest[:2]] == ids[2:]
            assert await ts(f"{theirs}.last(2)", name=name) == newest[1:]
            for after, value in ((None, 2), (ids[1], 2), (ids[2], 3)):
                assert (await ts(TAKE, name=name, after=after, count=1))[0][1] == value
            for after in (
                ids[0],
                "x",
                "1-1-9",
                ids[2].replace("-", "-1", 1),
                f"1{ids[2]}",
                f"1{ids[1]}",
            ):
                with pytest.raises(Thrown, match="STREAM_GAP"):
                    await ts(TAKE, name=name, after=after, count=1)
            await ts(f"{theirs}.delete()", name=name)
        assert not await kv.list()


async def test_the_end_and_the_failure_of_a_writer(example: Path, node: SecuredNode) -> None:
    async def read(name: str) -> list[int]:
        return [entry.value async for entry in Stream(kv, name).read()]

    async with both(example, node) as (kv, ts), asyncio.timeout(DEADLINE_SECONDS):
        many = "async (out) => { for (let n = 0; n < 2500; n++) await out.append(n); }"
        reading = asyncio.create_task(read("whole"))
        await ts(f"new Stream(kv, 'whole').write({many})")
        assert await reading == list(range(2500))
        assert len(await ts(TAKE, name="whole", after=None, count=0)) == 2500
        assert len({one.id.partition("-")[0] for one in await Stream(kv, "whole").last(2500)}) < 9
        with pytest.raises(Thrown, match="STREAM_ENDED"):
            await ts("new Stream(kv, 'whole').writer()")

        block = "await using out = await new Stream(kv, 'half').writer(); await out.append(1);"
        await ts(f"(async () => {{ {block} }})()")
        with pytest.raises(StreamFailed):
            await read("half")
        assert [one.value for one in await Stream(kv, "half").last(9)] == [1]

        for name in ("ended", "deleted"):
            await ts(
                "void (globalThis.entries = new Stream(kv, name).read({after: null}))", name=name
            )
            async with Stream(kv, name).writer() as out:
                await out.append(1)
                assert (await ts("entries.next()"))["value"]["value"] == 1
                with pytest.raises(Thrown, match="has a writer already"):
                    await ts("new Stream(kv, name).writer()", name=name)
                if name == "deleted":
                    saved = await kv.list(prefix_of(name))
                    await Stream(kv, name).delete()
                    with pytest.raises(Thrown, match="STREAM_FAILED"):
                        await ts("entries.next()")
                    for record in saved:
                        await kv.put(record.key, record.value)
            if name == "ended":
                assert await ts("entries.next()") == {"done": True}
        with pytest.raises(Thrown, match="STREAM_FAILED"):  # A failure never turns into an end.
            await ts("entries.next()")

        # A reader that leaves does not wait for the next entry.
        await ts("void (globalThis.entries = new Stream(kv, 'idle').read())")
        assert await ts("Promise.all([entries.next(), entries.return()])") == [{"done": True}] * 2


@pytest.mark.cluster
async def test_all_readers_agree_while_leaders_are_killed(
    example: Path, three_nodes: LocalCluster
) -> None:
    cluster, name, each = three_nodes, "shared", 45
    allowed, written = asyncio.Semaphore(0), list[str]()

    async def write(writer: int) -> None:
        for number in range(each):
            await allowed.acquire()
            if writer % 2:
                call = ts("new Stream(kv, name).append(value)", name=name, value=[writer, number])
            else:
                call = Stream(kv, name).append([writer, number])
            written.append(await call)

    async def take(after: str | None, count: int) -> list[list]:
        found = []
        async for entry in Stream(kv, name).read(after=after):
            found.append([entry.id, entry.value])
            if len(found) == count:
                break
        return found

    async def read(seed: int) -> list[list]:
        """Leave after a random number of entries, and return in either language."""
        random, found = Random(seed), []
        while left := 8 * each - len(found):
            after, count = found[-1][0] if found else None, min(random.randint(1, 60), left)
            if random.random() < 0.5:
                found += await ts(TAKE, name=name, after=after, count=count)
            else:
                found += await take(after, count)
        return found

    addresses = [node.address for node in cluster.nodes]
    async with (
        kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv,
        connected(example, addresses=addresses) as ts,
        asyncio.timeout(4 * DEADLINE_SECONDS),
        asyncio.TaskGroup() as tasks,
    ):
        readers = [tasks.create_task(read(seed)) for seed in range(4)]
        for writer in range(8):
            tasks.create_task(write(writer))
        for half in range(2):
            leader = await cluster.leader()
            for _ in range(4 * each):
                allowed.release()
            await eventually(lambda half=half: len(written) >= half * 4 * each + each)
            cluster.kill(leader)
            await eventually(lambda half=half: len(written) == (half + 1) * 4 * each)
            await cluster.restart(leader)

    first, *others = (reader.result() for reader in readers)
    assert others == [first] * 3
    assert sorted(entry[0] for entry in first) == sorted(written)
    for writer in range(8):
        assert [n for _, (who, n) in first if who == writer] == list(range(each))


async def test_a_reader_keeps_its_position(example: Path, node: SecuredNode) -> None:
    restless = """(async () => {
        const [reader, found] = [new Stream(kv, 'many').read(), []];
        const random = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
        for (;;) {
            const signal = random(2) ? AbortSignal.timeout(random(3)) : undefined;
            try {
                const entry = await reader.receive({timeoutMs: random(3), signal});
                if (entry) found.push(entry.value);
            } catch (error) {
                if (error.reason === 'STREAM_ENDED') return found;
                if (!signal?.aborted) throw error;
            }
        }
    })()"""
    async with both(example, node) as (kv, ts), asyncio.timeout(DEADLINE_SECONDS):
        readers = asyncio.gather(*(ts(restless, seed=seed) for seed in (1, 2, 3)))
        async with Stream(kv, "many").writer() as out:
            for value in range(100):
                await out.append(value)
                await asyncio.sleep(0.002)
        assert await readers == [[*range(100)]] * 3

        chat = Stream(kv, "chat", ttl=3600)
        assert await ts("new Stream(kv, 'chat').info()") is None
        with pytest.raises(Thrown, match="STREAM_NOT_FOUND"):
            await ts("new Stream(kv, 'chat').read({mustExist: true}).begin()")
        await ts("new Stream(kv, 'chat').create()")
        assert (await chat.info()).length == 0
        await chat.append("old")
        reading = "new Stream(kv, 'chat').read({fromEnd: true, mustExist: true}).begin()"
        await ts(f"void (globalThis.reader = await {reading})")
        bad = await Stream(kv, "chat", type="bytes").append(b"no JSON")
        await chat.append("new")
        await kv.compact(await kv.put("other", 1))
        with pytest.raises(Thrown, match=f"in the entry {bad}"):
            await ts("(await reader.receive()).value")
        assert await ts("(await reader.receive()).value") == "new"
        assert await ts("reader.receive({timeoutMs: 10})") is None
        assert await ts("(await new Stream(kv, 'chat').last(2))[1].value") == "new"
        info = await ts("new Stream(kv, 'chat').info()")
        assert (info["length"], info["appended"], info["status"]) == (3, 3, "open")
        assert datetime.fromisoformat(info["expiresAt"]) == (await chat.info()).expires_at
        await chat.delete()
        for _ in range(2):
            with pytest.raises(Thrown, match="STREAM_NOT_FOUND"):
                await ts("reader.next()")


@pytest.mark.parametrize("count", [1, 10_100])
async def test_a_writer_begins_a_failed_stream_again(
    example: Path, node: SecuredNode, count: int
) -> None:
    failing = """new Stream(kv, 's').write(async (out) => {
        for (let n = 0; n < count; n++) await out.append(n);
        throw new Error('the model has failed');
    })"""
    async with both(example, node) as (kv, ts), asyncio.timeout(DEADLINE_SECONDS):
        with pytest.raises(Thrown, match="the model"):
            await ts(failing, count=count)
        [old] = await Stream(kv, "s").last(1)
        await ts("new Stream(kv, 's').write((out) => out.append('new'))")
        assert [entry.value async for entry in Stream(kv, "s").read()] == ["new"]
        assert len(await kv.list()) == 2
        with pytest.raises(Thrown, match="STREAM_GAP"):
            await ts(TAKE, name="s", after=old.id, count=1)


async def test_a_writer_never_deletes_the_entries_of_append(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        await Stream(kv, "s").append("question")
        await ts("await (await new Stream(kv, 's').writer()).abort()")
        with pytest.raises(Thrown, match=r"(?s)(?=.*STREAM_ENDED).*delete the stream first"):
            await ts("new Stream(kv, 's').write((out) => out.append('new'))")
        assert [entry.value for entry in await Stream(kv, "s").last(9)] == ["question"]


async def test_close_lets_the_stream_of_a_writer_fail(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await ts("void (await new Stream(kv, 's').writer({leaseMs: 3_600_000}))")
        await ts("kv.close()")
        assert (await Stream(kv, "s").info()).status == "failed"


async def test_both_languages_send_the_same_events(example: Path, node: SecuredNode) -> None:
    async def next_events(count: int) -> list[str]:
        text = ""
        while len(parse_events(text)) < count:
            text += await ts("Buffer.from((await body.read()).value).toString()")
        return [event.get("event") or event["data"] for event in parse_events(text)]

    async def compare(last_id: str | None) -> None:
        body, headers = server_sent_events(stream, last_id, must_exist=True)
        text = b"".join([chunk async for chunk in body]).decode()
        assert await ts(f"{respond}.text()", id=last_id) == text
        lowered = {name.lower(): value for name, value in headers.items()}
        assert await ts(f"Object.fromEntries({respond}.headers)", id=last_id) == lowered

    module = "(await import('../integrations/server-sent-events.js'))"
    respond = f"{module}.serverSentEvents(new Stream(kv, 's'), id, {{mustExist: true}})"
    async with both(example, node) as (kv, ts), asyncio.timeout(DEADLINE_SECONDS):
        stream = Stream(kv, "s")
        await compare(None)
        await stream.create()
        quick = respond.replace("{must", "{heartbeatMs: 10, must")
        await ts(f"void (globalThis.body = {quick}.body.getReader())", id=None)
        assert await next_events(1) == ["reset"]
        assert await ts("Buffer.from((await body.read()).value).toString()") == ":\n\n"
        with suppress(ZeroDivisionError):
            async with stream.writer() as out:
                await out.append("half")
                raise ZeroDivisionError
        assert await next_events(2) == ['"half"', "failed"]
        [old] = await stream.last(1)
        async with stream.writer() as out:
            first = await stream.append("a\n\nevent: end\r")
            await Stream(kv, "s", type="bytes").append(b"no JSON")
            assert (await next_events(3))[::2] == ["reset", "unreadable"]
            assert await ts("Promise.all([body.cancel(), body.read()])") == [None, {"done": True}]
        for last_id in (None, first, old.id, "x"):
            await compare(last_id)
