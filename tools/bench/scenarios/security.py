"""Measures the cost of TLS and access control: the same calls with and without them, alternately.

All calls to the secured nodes show a token, and are checked against the permissions of its user.
"""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import kvorum
from kvorum._programs.local_cluster.local_tls import tls_of
from tools.bench import options, stores
from tools.bench.figures import Results, Row, compare, measure
from tools.bench.stores import Nodes


def scenario(rounds: options.Rounds = 5, seconds: options.Seconds = 3.0) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        cluster = await stack.enter_async_context(stores.local_cluster(tls=name == "secured"))
        addresses, tls = Nodes.of(cluster).addresses, tls_of(cluster.directory)
        token = await stores.create_user(addresses, tls, "bench:") if tls else None
        opening = kvorum.open(cluster.target, type="bytes", tls=tls or False, token=token)
        kv, value = await stack.enter_async_context(opening), os.urandom(256)
        for count in (1, 256):
            puts = await measure(lambda n: kv.put(f"bench:{n % 10_000}", value), count, seconds)
            yield f"put, {count} in flight", puts.row()
            gets = await measure(lambda n: kv.get(f"bench:{n % 10_000}"), count, seconds)
            yield f"get, {count} in flight", gets.row()

    return compare(one_round, ("plain", "secured"), rounds, peers=["plain"])
