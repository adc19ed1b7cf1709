"""Tests clients that cannot use the addresses of the members: port forwards and load balancers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum import KV, limits
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._transport.cluster import leader_search
from kvorum.errors import NoLeader
from tests.support import command_line
from tests.support.client.backends import backend_of, leader_session, sessions_of, watches_of
from tests.support.cluster.workload import followers, until
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.port_forwards import forwarding, unreachable

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

NEVER_SECONDS = 2 * DEADLINE_SECONDS
"""A test fails if it waits for this timeout."""


@asynccontextmanager
async def only_through(cluster: LocalCluster, *names: str) -> AsyncIterator[str]:
    """Yield the address of a proxy for these nodes. No other address of the cluster works."""
    async with forwarding(*(cluster.node(name).address for name in names)) as address:
        with unreachable([node.address for node in cluster.nodes]):
            yield address


async def value_of(kv: KV, key: str) -> object:
    entry = await kv.get(key)
    return entry and entry.value


async def has_inactive_member(admin: ClusterAdmin) -> bool:
    view = (await admin.survey()).led_view
    return view is not None and not all(member.active for member in view.members)


async def count_while(kv: KV, happening: asyncio.Future[None]) -> int:
    """Add to a counter until the future is done, and some more. Returns the number of additions."""

    async def count() -> int:
        added = after = 0
        while after < 5:
            await kv.add("counter", 1)
            added += 1
            after += happening.done()
        return added

    return sum(await asyncio.gather(*(count() for _ in range(4))))


@pytest.mark.parametrize(("proxy", "fault"), [("port forward", "kill"), ("load balancer", "pause")])
async def test_writes_and_watches_continue_across_a_failover(
    three_nodes: LocalCluster, proxy: str, fault: str
) -> None:
    leader = await three_nodes.leader()
    others = [node.name for node in await followers(three_nodes)]
    # The first connection through the load balancer reaches the node that will hang.
    names = others[:1] if proxy == "port forward" else [leader, *others]
    async with (
        asyncio.timeout(DEADLINE_SECONDS),
        only_through(three_nodes, *names) as address,
        kvorum.open(f"kvorum://{address}", timeout=30) as kv,
    ):
        large = "x" * (3 * limits.MAX_BATCH_BYTES)
        await kv.put("large", large)
        assert await value_of(kv, "large") == large

        async def fail() -> None:
            await until(lambda: kv.get("counter"))
            await asyncio.to_thread(getattr(three_nodes, fault), leader)

        async with kv.watch("counter") as watch:
            added = await count_while(kv, asyncio.create_task(fail()))
            assert await value_of(kv, "counter") == added
            entries = [(await anext(watch)).entry for _ in range(added)]
            assert [entry and entry.value for entry in entries] == [*range(1, added + 1)]
        async with ClusterAdmin([address]) as admin:
            assert await admin.compact(1) >= 1
            await until(lambda: has_inactive_member(admin))
            assert len((await admin.survey(timeout=NEVER_SECONDS)).answers) == 2


async def test_a_client_leaves_a_node_without_a_leader_behind_a_load_balancer(
    three_nodes: LocalCluster,
) -> None:
    leader = await three_nodes.leader()
    lonely = (await followers(three_nodes))[0]

    async def has_no_leader() -> bool:
        async with ClusterAdmin() as admin:
            return not (await admin.status(lonely.address, timeout=DEADLINE_SECONDS)).leader

    three_nodes.partition([lonely.name])
    try:
        await until(has_no_leader)
        async with (
            only_through(three_nodes, lonely.name, leader) as address,
            kvorum.open(f"kvorum://{address}", timeout=30) as kv,
        ):
            await kv.put("a", 1)
        async with (
            only_through(three_nodes, lonely.name, leader) as address,
            ClusterAdmin([address]) as admin,
        ):
            with pytest.raises(NoLeader, match=f"No answer from .*{leader}") as caught:
                await admin.find_leader(timeout=2)
            assert "lost-quorum" not in str(caught.value)
            assert await admin.compact(1) >= 1
    finally:
        three_nodes.heal()


async def test_all_commands_work_through_a_port_forward_to_a_follower(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    leader = await three_nodes.leader()
    follower = (await followers(three_nodes))[0]
    async with only_through(three_nodes, follower.name) as address:

        async def output(*arguments: str) -> str:
            ran = await asyncio.to_thread(command_line.kvorum, *arguments, "-t", address)
            assert ran.status == 0, ran.err
            return ran.out

        await output("put", "a", "1")
        members = json.loads(await output("member", "list", "--json"))["members"]
        assert sorted(one["role"] for one in members) == ["follower", "follower", "leader"]
        assert (await output("status")).count("follower") == 2
        saved = await output("snapshot", "save", str(tmp_path / "a"), "--node", leader)
        assert leader in saved
        await output("compact", "1")
        await output("verify")
        added = json.loads(await output("member", "add", "127.0.0.1:1", "--learner", "--json"))
        await output("member", "remove", added["name"])
    three_nodes.kill_all()  # the next test expects a cluster that has never used the name n4


async def test_a_target_may_list_members_that_do_not_answer(three_nodes: LocalCluster) -> None:
    follower = (await followers(three_nodes))[0]
    addresses = [node.address for node in three_nodes.nodes]
    with unreachable(set(addresses) - {follower.address}):
        async with (
            asyncio.timeout(DEADLINE_SECONDS),
            ClusterAdmin(addresses) as admin,
            kvorum.open(three_nodes.target, timeout=30) as kv,
        ):
            assert list((await admin.survey(timeout=NEVER_SECONDS)).answers) == addresses
            await kv.put("a", 1)
            assert watches_of(kv)._connections.cluster.within_reach() == [follower.address]


@pytest.mark.parametrize("silently", [True, False])
async def test_a_client_uses_the_address_of_the_leader_as_soon_as_it_works(
    three_nodes: LocalCluster, monkeypatch: pytest.MonkeyPatch, *, silently: bool
) -> None:
    monkeypatch.setattr(leader_search, "DIRECT_RETRY_SECONDS", 0.2)
    leader = three_nodes.node(await three_nodes.leader())
    follower = (await followers(three_nodes))[0]

    async def way() -> tuple[str, str]:
        await kv.put("a", 1)
        session = leader_session(kv)
        return ("", "") if session is None else (session.address, session.member)

    async def is_direct() -> bool:
        return await way() == (leader.address, "") and len(sessions_of(backend_of(kv))) == 1

    async with kvorum.open(f"kvorum://{follower.address}", timeout=30) as kv:
        others = [node.address for node in three_nodes.nodes if node != follower]
        with unreachable(others, silently=silently):
            assert await way() == (follower.address, leader.name)
        await until(is_direct)
