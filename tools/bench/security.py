"""Measures the cost of TLS and access control: the same calls with and without them, alternately.

Two clusters of three local nodes run at the same time, and only one of them has work. All calls of
the secured one show a token and are checked against the permissions of its user.

    python -m tools.bench.security [--seconds 3] [--rounds 5] [--json]
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Annotated

import typer

import kvorum
from kvorum import KV, TLS
from kvorum.access import AccessAdmin
from kvorum.local_cluster.local_tls import tls_of
from kvorum.security.connection import Security
from tools.bench.common import AsJson, Figure, Row, local_cluster, measure, run

IN_FLIGHT = (1, 256)
PREFIX = "bench:"


async def start(stack: AsyncExitStack, *, secured: bool) -> KV:
    """Start a cluster, and connect to it until the stack ends."""
    cluster = await stack.enter_async_context(local_cluster(tls=secured))
    tls, token = tls_of(cluster.directory), None
    if tls is not None:
        token = await create_user([node.address for node in cluster.nodes], tls, PREFIX)
    kv = kvorum.open(cluster.target, type="bytes", tls=tls or False, token=token)
    return await stack.enter_async_context(kv)


async def create_user(
    addresses: list[str], tls: TLS, prefix: str, namespace: str | None = None
) -> str:
    """Enable access control. Returns the token of a user who may only use keys with the prefix."""
    async with AccessAdmin(addresses, security=Security(tls)) as admin:
        await admin.put_role("administrator", administrator=True)
        await admin.put_user("admin", roles=["administrator"])
        await admin.add_token("admin")
        await admin.put_role("bench", write=[prefix], namespace=namespace)
        await admin.put_user("bench", roles=["bench"])
        token = await admin.add_token("bench")
        await admin.enable()
    return token


async def compare(seconds: float, rounds: int) -> list[Row]:
    value = os.urandom(256)
    rows: list[Row] = []
    async with AsyncExitStack() as stack:
        stores = [await start(stack, secured=secured) for secured in (False, True)]
        for in_flight in IN_FLIGHT:
            for name in ("put", "get"):
                figures: list[list[Figure]] = [[], []]
                for _ in range(rounds):
                    for kv, measured in zip(stores, figures, strict=True):
                        measured.append(await measure(_call(kv, name, value), in_flight, seconds))
                plain, secured = map(Figure.of_all, figures)
                rows.append(
                    {
                        "call": name,
                        "in_flight": in_flight,
                        "plain_per_second": plain.per_second,
                        "secured_per_second": secured.per_second,
                        "ratio": secured.per_second / plain.per_second,
                        "plain_p50_ms": plain.p50_ms,
                        "secured_p50_ms": secured.p50_ms,
                        "errors": plain.errors + secured.errors,
                    }
                )
    return rows


def _call(kv: KV, name: str, value: bytes) -> Callable[[int], Awaitable[object]]:
    if name == "put":
        return lambda number: kv.put(f"{PREFIX}{number % 10_000}", value)
    return lambda number: kv.get(f"{PREFIX}{number % 10_000}")


def main(
    seconds: Annotated[float, typer.Option(help="Of each measurement.")] = 3.0,
    rounds: Annotated[int, typer.Option(help="How often each measurement is repeated.")] = 5,
    as_json: AsJson = False,
) -> None:
    """Measure the overhead of TLS and access control."""
    title = "Secured, compared with the same calls without TLS and access control"
    run(title, compare(seconds, rounds), as_json=as_json)


if __name__ == "__main__":
    typer.run(main)
