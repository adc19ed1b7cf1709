"""The calls, the connections and the package of client/typescript."""

import asyncio
import os
import re
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc.aio
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse

import kvorum
from kvorum.patterns import (
    Cache,
    Collection,
    Index,
    Unique,
    batch_put,
)
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.sources import ROOT
from tests.support.typescript import (
    PACKAGE,
    README,
    TESTS,
    Thrown,
    TypeScript,
    both,
    collection,
    connected,
)
from tools.support.port_forwards import Link, Streams, port_of
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def test_deleting_a_prefix_keeps_its_neighbors(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await batch_put(kv, dict.fromkeys(["a", "a;", "a:😀", *(f"a:{n}" for n in range(1000))]))
        assert await ts("kv.deletePrefix('a:')") == 1001
        assert [entry.key for entry in await kv.list()] == ["a", "a;"]


async def test_a_partial_deletion_may_be_applied(example: Path, node: SecuredNode) -> None:
    interrupted = """(async () => {
        const [controller, { txn }] = [new AbortController(), kv];
        Object.getPrototypeOf(kv).txn = function (...all) {
            return txn.apply(this, all).finally(() => controller.abort());
        };
        const { signal } = controller;
        return kv.deletePrefix('a:', { signal }).catch((error) => error.mayBeApplied);
    })()"""
    async with both(example, node) as (kv, ts):
        await batch_put(kv, {f"a:{n}": n for n in range(1001)})
        assert await ts(interrupted) is True
        assert len(await kv.list("a:")) == 1


async def test_a_forgotten_client_registers_again(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        add = "Promise.all([1, 2, 3].map(() => new Counter(kv, 'a').add()))"
        await ts(add)
        await ts("void (kv.space.clientId = Promise.resolve(7n))")
        assert sorted(await ts(add)) == ["4", "5", "6"]


ADD = "kv.txn({operations: [{add: {key: Buffer.from('a:'), amount: 1n}}]})"


@asynccontextmanager
async def behind_proxy(
    example: Path,
    node: SecuredNode,
    before_answer: Callable[[Any], Awaitable[None]],
    health: Callable[[bytes, Any], Awaitable[bytes]] | None = None,
    link: Link | None = None,
    **options: Any,
) -> AsyncIterator[TypeScript]:
    """`before_answer` gets the gRPC context of each transaction or list of the node."""

    async def forward(method: str, request: bytes, context: Any) -> Any:
        call: Any = wire.channel.unary_unary(f"/kvorumpb.v1.KV/{method}")
        answer = await call(request)
        if method in ("Txn", "List"):
            await before_answer(context)
        return answer

    methods: dict[str, Any] = {
        method: grpc.unary_unary_rpc_method_handler(partial(forward, method))
        for method in ("GetNamespaces", "RegisterClient", "Txn", "List")
    }
    proxy = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("kvorumpb.v1.KV", methods)]
    )
    if health is not None:
        check: dict[str, Any] = {"Check": grpc.unary_unary_rpc_method_handler(health)}
        service = grpc.method_handlers_generic_handler("grpc.health.v1.Health", check)
        proxy.add_generic_rpc_handlers([service])
    address = f"127.0.0.1:{proxy.add_insecure_port('127.0.0.1:0')}"
    if link is not None:
        link.target_port, address = port_of(address), link.address
    await proxy.start()
    try:
        async with (
            WireClient(node.address, node.security("writer")) as wire,
            connected(example, addresses=[address], **options) as ts,
        ):
            yield ts
    finally:
        await proxy.stop(None)


async def test_a_write_whose_answer_is_lost_counts_once(example: Path, node: SecuredNode) -> None:
    """A crash hits this moment only by chance, so a proxy replaces the first answers by errors."""
    errors = [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.ABORTED]

    async def fail(context: Any) -> None:
        if errors:
            context.set_code(errors.pop())

    async with behind_proxy(example, node, fail) as ts:
        added = await ts(ADD)
    assert (added["results"][0]["add"]["value"], errors) == ("1", [])


async def test_a_connection_that_fails_is_replaced(example: Path, node: SecuredNode) -> None:
    """Behind a Service, only a new connection leads away from a node that is cut off."""
    peers: list[str] = []

    async def fail_first_connection(context: Any) -> None:
        peers.append(context.peer())
        if peers[-1] == peers[0]:
            context.set_code(grpc.StatusCode.UNAVAILABLE)

    async with behind_proxy(example, node, fail_first_connection) as ts:
        added = await asyncio.gather(*(ts(ADD) for _ in range(100)))
    assert sorted(int(one["results"][0]["add"]["value"]) for one in added) == list(range(1, 101))


@pytest.mark.parametrize(
    ("state", "attempts"), [("frozen", 2), ("cut off", 2), ("busy", 1), ("outage", 1)]
)
async def test_a_call_with_a_short_timeout_leaves_a_silent_node_only_if_that_can_help(
    example: Path, node: SecuredNode, state: str, attempts: int
) -> None:
    peers, checks, answering = list[str](), list[bytes](), asyncio.Event()

    async def hold_first_connection(context: Any) -> None:
        peers.append(context.peer())
        if peers[-1] == peers[0]:
            if state != "frozen":  # as a node does, if the client asks for signs of life
                await context.send_initial_metadata(())
            await answering.wait()

    async def health(request: bytes, context: Any) -> bytes:
        checks.append(request)
        if state == "frozen":
            await answering.wait()
        if (state, len(checks)) in (("busy", 2), ("outage", 3)):  # after the second silence
            answering.set()
        is_ready = state == "busy" or (state == "cut off" and context.peer() not in peers[:1])
        status = "SERVING" if is_ready else "NOT_SERVING"
        return bytes(HealthCheckResponse(status=status).SerializeToString())

    async with behind_proxy(example, node, hold_first_connection, health, timeoutMs=9000) as ts:
        added = await asyncio.gather(*(ts(ADD) for _ in range(9)))
    assert sorted(one["results"][0]["add"]["value"] for one in added) == list("123456789")
    assert len(peers) == 9 * attempts
    assert len(checks) < 9, "the calls share their health checks"


@pytest.mark.parametrize(("first", "others"), [(3, 3), (3600, 0)], ids=["slow network", "frozen"])
async def test_a_call_waits_for_its_connection_unless_another_one_is_faster(
    example: Path, node: SecuredNode, first: float, others: float
) -> None:
    delays = iter([first])

    class Slow(Link):
        async def connect(self) -> Streams:
            await asyncio.sleep(next(delays, others))
            return await super().connect()

    async def health(_request: bytes, _context: Any) -> bytes:
        return bytes(HealthCheckResponse(status="SERVING").SerializeToString())

    async with (
        Slow(0, 0) as link,
        behind_proxy(example, node, AsyncMock(), health, link, timeoutMs=6000) as ts,
    ):
        assert (await ts(ADD))["succeeded"]


async def test_a_burst_waits_in_the_client(example: Path, node: SecuredNode) -> None:
    answering = asyncio.Event()

    async def hold(_: Any) -> None:
        await answering.wait()

    # The keys differ, because a retry that waits for an earlier write gives its place to another.
    attempt = """kv.put(`a:${n}`, n)
        .then(() => 'done', (error) => error.mayBeApplied ? 'sent' : error.reason)"""
    burst = f"Promise.all(Array.from({{length: 100}}, (_, n) => {attempt}))"
    async with behind_proxy(example, node, hold, timeoutMs=5000) as ts:
        assert await ts(burst) == ["sent"] * 64 + ["RESOURCE_EXHAUSTED"] * 36
        answering.set()
        assert await ts(attempt, n=0) == "done"


async def test_the_circuit_breaker_refuses_calls_until_its_probe_is_answered(
    example: Path, node: SecuredNode
) -> None:
    answering = asyncio.Event()

    async def hold(_: Any) -> None:
        await answering.wait()

    attempt = f"{ADD}.then(() => 'done', (error) => error.mayBeApplied ? 'sent' : error.reason)"
    async with behind_proxy(example, node, hold, timeoutMs=5000, circuitBreaker=True) as ts:
        assert [await ts(attempt) for _ in range(3)] == ["sent", "UNAVAILABLE", "UNAVAILABLE"]
        answering.set()
        await ts(f"(async () => {{ while (await {attempt} !== 'done'); }})()")
        assert (await ts(ADD))["results"][0]["add"]["value"] == "3"


async def test_open_learns_the_kind_of_the_namespace_later(
    example: Path, node: SecuredNode
) -> None:
    tls, token = {"ca": node.certificates.tls().ca}, node.tokens["administrator"]
    options = {"target": f"{node.address}/shop", "tls": tls, "token": token, "opening": "open"}
    async with (
        node.store("administrator") as kv,
        connected(example, **options) as caching,
        connected(example, **options) as unsuited,
    ):
        with pytest.raises(Thrown, match="NAMESPACE_NOT_FOUND"):
            await caching("(globalThis.pages = new Cache(kv, 'pages', {ttlMs: 1e6})).get('a')")
        await kv.namespaces.create("shop", quota=2**30, evict=True)
        assert await caching("(await pages.set('a', 1, ['tag']), pages.get('a'))") == 1
        with pytest.raises(Thrown, match="evicts records"):
            await unsuited("new SessionStore(kv, {ttlMs: 1e6}).create('ann')")


async def test_a_token_file_is_read_again(example: Path, node: SecuredNode, tmp_path: Path) -> None:
    file, tls = tmp_path / "token", {"ca": node.certificates.tls().ca}
    file.write_text(node.tokens["writer"])
    async with connected(example, target=node.address, tls=tls, tokenFile=file) as ts:
        with pytest.raises(Thrown, match="PERMISSION_DENIED"):
            await ts("kv.putJson('secret', 1)")
        file.write_text(node.tokens["administrator"])
        assert await ts("kv.putJson('secret', 1)")


async def test_a_proxy_for_the_internet_is_not_used(
    example: Path, node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls, token = {"ca": node.certificates.tls().ca}, node.tokens["administrator"]
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{refusing.getsockname()[1]}")
        for name in ("grpc_proxy", "no_grpc_proxy", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        async with connected(example, target=node.address, tls=tls, token=token) as ts:
            assert await ts("kv.putJson('direct', 1)")


def examples_of_the_manual() -> dict[str, str]:
    """Return a program for each page of a pattern that has TypeScript. The pages assume `kv`."""
    opening = 'import { Kvorum } from "kvorum";\nconst kv = await Kvorum.connect();\n'
    return {
        page.stem: f"{opening}{''.join(blocks)}kv.close();\n"
        for page in sorted(ROOT.glob("docs/patterns/*.md"))
        if (blocks := re.findall(r"```ts\n(.*?)```", page.read_text(), re.S))
    }


async def test_the_examples_work_in_an_empty_project(node: SecuredNode, project: Path) -> None:
    checkout = project.with_name("checkout")
    assert (project / f"kvorum-{kvorum.__version__}.tgz").exists(), "update package.json"
    [program] = re.findall(r"```ts\n(.*?)```", README, re.S)
    (project / "main.ts").write_text(program)
    examples = examples_of_the_manual()
    assert len(examples) == 12
    for name, code in examples.items():
        (project / f"{name}.ts").write_text(code)
    mistakes = (TESTS / "compile-errors.ts").read_text()
    (project / "mistakes.ts").write_text(re.sub(r'from "\.\./.*"', 'from "kvorum"', mistakes))
    (project / "token").write_text(node.tokens["administrator"] + "\n")
    variables = {  # as the Helm chart prints them
        "KVORUM_TARGET": f"kvorum://localhost:{node.address.rpartition(':')[2]}/shop",
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TOKEN_FILE": str(project / "token"),
    }

    def run(*command: str | Path) -> str:
        ended = subprocess.run(
            command,
            cwd=project,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        assert "Warning" not in ended.stderr
        return ended.stdout

    tsc = checkout / PACKAGE / "node_modules/.bin/tsc"
    flags = ("--strict", "--module", "nodenext", "--types", "node")
    await asyncio.to_thread(lambda: run(tsc, *flags, *project.glob("*.ts")))
    async with node.store("administrator") as kv:
        await kv.namespaces.create("shop")
        assert await asyncio.to_thread(run, "node", "main.js") == "<h1>hello</h1>\n"
        assert await Cache(kv.namespace("shop"), "pages", ttl=900).get("home") == "<h1>hello</h1>"
    for name, code in examples.items():
        printed = await asyncio.to_thread(run, "node", f"{name}.js")
        assert printed.splitlines() == re.findall(r"console\.log.*; // (.*)", code) != []


def test_the_vectors(example: Path) -> None:
    command = ["node", "dist/tests/encodings.js", str(ROOT / "proto/vectors.json")]
    subprocess.run(command, cwd=example, check=True)


async def test_the_program_prints_what_the_readme_says(project: Path, node: SecuredNode) -> None:
    example = shutil.copytree(ROOT / "examples/typescript", project / "example")
    tsc = project.with_name("checkout") / PACKAGE / "node_modules/.bin/tsc"
    flags = ("--strict", "--module", "nodenext", "--types", "node")
    await asyncio.to_thread(subprocess.check_call, [tsc, *flags, "main.ts"], cwd=example)
    [(command, printed)] = re.findall(
        r"^    (node \S+) \S+\s+```text\n(.*?)```", README, re.M | re.S
    )
    variables = {
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TLS_SERVER_NAME": "kvorum",
        "KVORUM_TOKEN": node.tokens["administrator"] + "\n",
    }
    output = await asyncio.to_thread(
        subprocess.check_output,
        [*command.split(), node.address],
        cwd=example,
        env=os.environ | variables,
        text=True,
        timeout=DEADLINE_SECONDS,
    )
    assert output == printed


async def test_the_catalog_needs_no_round_trip(example: Path, node: SecuredNode) -> None:
    """A round trip begins when a call is sent while no other one is in flight."""
    counting = """(() => {
        const { connection } = kv, call = connection.call.bind(connection);
        let inFlight = 0;
        connection.call = (...given) => {
            if (!inFlight++) globalThis.trips++;
            return call(...given).finally(() => inFlight--);
        };
    })()"""
    async with both(example, node) as (kv, ts):
        await Collection(kv, "key", indexes={"a": Unique("a"), "b": Index("b")}).put("1", {"b": 1})
        await ts(f"void (globalThis.keys = {collection('key', a='one.a')})")
        await ts("keys.put('2', {a: 2, b: 2})")
        await ts(counting)
        for call in ("keys.put('3', {a: 3, b: 3})", "keys.find('a', 3)"):
            assert await ts(f"(globalThis.trips = 0, await {call}, trips)") == 1
