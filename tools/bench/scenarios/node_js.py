"""Calls from one process to three nodes, with values of 256 bytes. Gets are linearizable.

Node.js   the TypeScript package calls kvorum
Python    the library calls kvorum, with asyncio
etcd3     the npm package of this name calls etcd

A request reads a session, checks a rate limit, reads a cache and adds to a counter. The CPU seconds
in `per_cpu_second` are those of the three nodes.
"""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path
from typing import Annotated, Final

from typer import Option

import kvorum
from kvorum.patterns import Cache, Counter, RateLimiter, SessionStore, batch_put
from tools.bench import options, stores
from tools.bench.figures import Figure, Results, Row, compare, measure
from tools.bench.stores import Nodes
from tools.bench.web_workers import TEXT, TTL_SECONDS, render

PROGRAM: Final = Path(__file__).parents[1] / "node_js.mjs"
KEYS: Final = 1_000
"""As in the program."""
CASES: Final = [*product(("put", "get"), (1, 64)), ("request", 64)]

Project = Annotated[
    Path,
    Option(help="A folder in which npm has installed kvorum, and for --etcd etcd3.", exists=True),
]
type Client = Callable[[str, int, float], Awaitable[Figure]]
"""Measures the call with this name, with a number of calls in flight, for some seconds."""


async def python_client(stack: AsyncExitStack, addresses: Sequence[str]) -> Client:
    kv = await stack.enter_async_context(kvorum.open(f"kvorum://{','.join(addresses)}"))
    sessions, pages = SessionStore(kv, ttl=TTL_SECONDS), Cache(kv, "pages", ttl=TTL_SECONDS)
    limiter, views = RateLimiter(kv, "api", limit=100, window=60), Counter(kv, "views")
    token, _ = await sessions.create("ann")
    await batch_put(kv, {f"bench:{number}": TEXT for number in range(KEYS)})

    async def request(number: int) -> None:
        assert await sessions.refresh(token) is not None
        await limiter.check(f"bench:{number % KEYS}")
        await pages.get_or_compute("page", render, tags=["page"])
        await views.add()

    calls: dict[str, Callable[[int], Awaitable[object]]] = {
        "put": lambda number: kv.put(f"bench:{number % KEYS}", TEXT),
        "get": lambda number: kv.get_value(f"bench:{number % KEYS}"),
        "request": request,
    }
    return lambda name, count, seconds: measure(calls[name], count, seconds)


async def node_client(
    stack: AsyncExitStack, project: Path, library: str, addresses: Sequence[str]
) -> Client:
    # A program in an argument imports the packages of the current folder.
    source = PROGRAM.read_text("utf-8")
    command = ("node", "--input-type=module", "-e", source, library, ",".join(addresses))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    process = stores.launch(stack, command, cwd=project, **pipes)

    def exchange(line: str) -> bytes:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(line.encode())
        process.stdin.flush()
        answer = process.stdout.readline()
        assert answer, "Node.js has ended"
        return answer

    async def client(name: str, count: int, seconds: float) -> Figure:
        line = f"{json.dumps([name, count, seconds])}\n"
        return Figure(**json.loads(await asyncio.to_thread(exchange, line)))

    await asyncio.to_thread(exchange, "")
    return client


def scenario(
    project: Project,
    etcd: options.Etcd = None,
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 2.0,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        if name == "etcd3":
            nodes = await stores.start_etcd(stack, etcd)
        else:
            nodes = Nodes.of(await stack.enter_async_context(stores.local_cluster()))
        if name == "Python":
            client = await python_client(stack, nodes.addresses)
        else:
            client = await node_client(stack, project, name, nodes.addresses)
        for call, count in CASES:
            if (name, call) == ("etcd3", "request"):
                continue
            await client(call, count, seconds / 4)  # Node.js compiles code that runs often.
            before = stores.cpu_seconds_of(nodes.processes)
            figure = await client(call, count, seconds)
            # The system counts CPU time in steps of 10 ms.
            used = max(stores.cpu_seconds_of(nodes.processes) - before, 0.01)
            costs = {
                "per_cpu_second": figure.calls / used,
                "client_cpu_us": 1e6 * figure.cpu_seconds / figure.calls,
            }
            yield f"{call}, {count} in flight", {**figure.row(), **costs}

    names = stores.available(("Node.js", "Python", "etcd3"), {"etcd3": ["--etcd"]}, etcd=etcd)
    return compare(one_round, names, rounds, peers=["etcd3"])
