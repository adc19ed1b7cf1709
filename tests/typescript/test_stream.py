"""The stream of the client in TypeScript, its settings for TLS, and the end of a client."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

import kvorum
from kvorum import errors
from kvorum._base.protocol.status import to_status
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum._transport import transitions
from kvorum._transport.transitions import Event, Route, State
from kvorumpb.v1.kv_pb2 import SessionResponse
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.releases import PREVIOUS, python_of
from tests.support.typescript import Thrown, TypeScript, both, connected
from tests.support.typescript_calls import ADD, COUNTING, run, until_streaming
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

BURST = f"Promise.all(Array.from({{length: 50}}, () => {ADD}))"


async def test_the_table_has_the_rows_of_python(example: Path) -> None:
    """Only stale reads on other nodes than the leader make TOO_STALE differ from REFUSED."""
    events = [event for event in Event if event is not Event.TOO_STALE]
    cases = list(product(events, (State.SENT, State.RESENT)))
    program = f"""
        import {{ decide }} from "./dist/transport/transitions.js";
        const cases = {json.dumps([(event.name, state.name) for event, state in cases])};
        console.log(cases.map((one) => decide(...one)).join(" "));
    """
    expected = [transitions.decide(event, Route.LEADER, state).name for event, state in cases]
    assert (await run(example, program)).split() == expected


async def test_errors_are_the_same_events_as_in_python(example: Path) -> None:
    kinds = (
        *(errors.NotLeader, errors.NoLeader, errors.ShuttingDown, errors.Unavailable),
        *(errors.Overloaded, errors.Unauthenticated, errors.PermissionDenied),
        *(errors.ClientForgotten, errors.ResultForgotten, errors.QuotaExceeded),
        *(errors.OutcomeUnknown, errors.DeadlineExceeded, errors.InvalidArgument),
    )
    too_long = errors.DeadlineExceeded("text")
    too_long.metadata = {"limit": "MAX_CALL_TIMEOUT_MS"}
    cases = [*(kind("text") for kind in kinds), too_long]
    packed = [to_status(error).SerializeToString().hex() for error in cases]
    program = f"""
        import {{ errorOfReply, KvorumError }} from "./dist/base/errors.js";
        import {{ Status }} from "./dist/generated/google/rpc/status.js";
        import {{ eventOf }} from "./dist/transport/transitions.js";
        for (const hex of {json.dumps(packed)}) {{
            const failure = errorOfReply(Status.decode(Buffer.from(hex, "hex")));
            console.log(eventOf(new KvorumError(failure)));
        }}
    """
    assert (await run(example, program)).split() == [
        transitions.event_of(one).name for one in cases
    ]


async def streamed(ts: TypeScript, code: str) -> tuple[Any, list[bool], int]:
    """Return the result, whether each attempt has used the stream, and the number of messages."""
    await until_streaming(ts)
    result, attempts, messages = await ts(
        f"(attempts.length = messages = 0, [await {code}, attempts, messages])"
    )
    return result, [attempt["isStreamed"] for attempt in attempts], messages


async def test_calls_of_one_turn_share_a_message(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        await ts(COUNTING)
        sums, ways, messages = await streamed(ts, BURST)
    assert (sorted(sums), ways, messages) == (list(range(1, 51)), [True] * 50, 1)


async def test_large_requests_are_unary_and_large_replies_arrive_in_parts(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (_, ts):
        await ts(COUNTING)
        await ts("void (globalThis.text = Array.from({length: 5e5}, (_, n) => n).join())")
        assert (await streamed(ts, "kv.put('large', text)"))[1] == [False]
        reads = "Promise.all([1, 2, 3].map(async () => (await kv.get('large')) === text))"
        assert (await streamed(ts, reads))[:2] == ([True] * 3, [True] * 3)
        take = "kv.txn({operations: [{delete: {key: Buffer.from('a:1'), returnPrevious: true}}]})"
        assert (await streamed(ts, take))[1] == [False], "a retry could lose the result"


async def test_an_error_is_the_same_on_both_ways(example: Path, node: SecuredNode) -> None:
    fail = """(size) => kv.txn({operations: [
        {add: {key: Buffer.from('text'), amount: 1n}},
        {put: {key: Buffer.from('other'), value: Buffer.alloc(size)}},
    ]}).catch((error) => [error.reason, error.message, error.metadata, error.mayBeApplied])"""
    async with both(example, node) as (kv, ts):
        await kv.put("text", "no number")
        await ts(COUNTING)
        [small, large], ways, _ = await streamed(ts, f"Promise.all([1, 1e5].map({fail}))")
    assert (small, small[0], sorted(ways)) == (large, "NOT_AN_INTEGER", [False, True])


async def test_a_stream_follows_the_token_file_and_the_roles(
    example: Path, node: SecuredNode, tmp_path: Path
) -> None:
    file, tls = tmp_path / "token", {"ca": node.certificates.tls().ca}
    file.write_text(node.tokens["administrator"])
    async with (
        connected(example, target=node.address, tls=tls, tokenFile=file) as ts,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
    ):
        await ts(COUNTING)
        await until_streaming(ts)
        file.write_text(node.tokens["writer"])
        with pytest.raises(Thrown, match="PERMISSION_DENIED, mayBeApplied: false"):
            await ts("kv.put('secret', 1)")
        await until_streaming(ts)
        await admin.put_user("writer", roles=["reader"])
        with pytest.raises(Thrown, match="PERMISSION_DENIED, mayBeApplied: false"):
            await ts(ADD)
        await admin.remove_user("writer")
        with pytest.raises(Thrown, match="UNAUTHENTICATED, mayBeApplied: false"):
            await ts(ADD)


@asynccontextmanager
async def behind_proxy(
    example: Path, node: SecuredNode, may_pass: Callable[[], Awaitable[bool]], **options: Any
) -> AsyncIterator[TypeScript]:
    """If `may_pass` returns False, the proxy ends a stream instead of passing on its replies."""

    async def forward(method: str, request: bytes, context: Any) -> Any:
        call: Any = wire.channel.unary_unary(f"/kvorumpb.v1.KV/{method}")
        try:
            return await call(request)
        except grpc.aio.AioRpcError as error:
            await context.abort(error.code(), error.details(), tuple(error.trailing_metadata()))

    async def session(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        start: Any = wire.channel.stream_stream("/kvorumpb.v1.KV/Session")
        call = start(requests)
        try:
            async for message in call:
                if SessionResponse.FromString(message).replies and not await may_pass():
                    await context.abort(grpc.StatusCode.INTERNAL, "the stream is too long")
                yield message
        finally:
            call.cancel()

    methods: dict[str, Any] = {
        method: grpc.unary_unary_rpc_method_handler(partial(forward, method))
        for method in ("GetNamespaces", "RegisterClient", "Txn", "Get", "List")
    }
    methods["Session"] = grpc.stream_stream_rpc_method_handler(session)
    handler = grpc.method_handlers_generic_handler("kvorumpb.v1.KV", methods)
    proxy = grpc.aio.server(handlers=[handler])
    address = f"127.0.0.1:{proxy.add_insecure_port('127.0.0.1:0')}"
    await proxy.start()
    try:
        # The client has no TLS, so it cannot use the address of the node.
        async with (
            WireClient(node.address, node.security("administrator")) as wire,
            connected(example, addresses=[address], **options) as ts,
        ):
            await ts(COUNTING)
            await until_streaming(ts)
            yield ts
    finally:
        await proxy.stop(None)


async def test_writes_count_once_if_a_proxy_ends_the_stream(
    example: Path, node: SecuredNode
) -> None:
    is_ending = False

    async def may_pass() -> bool:
        return not is_ending

    async with behind_proxy(example, node, may_pass) as ts:
        for first in (1, 51, 101):
            is_ending = False
            await until_streaming(ts)
            is_ending = True
            sums, attempts = await ts(f"(attempts.length = 0, [await {BURST}, attempts])")
            assert sorted(sums) == list(range(first, first + 50))
            assert any("too long" in attempt.get("failure", "") for attempt in attempts)


async def test_a_lost_write_that_has_filled_the_store_gets_its_result(
    example: Path, node: SecuredNode
) -> None:
    is_ending = False

    async def may_pass() -> bool:
        return not is_ending

    async with node.store("administrator") as kv:
        await kv.namespaces.create("shop", quota=50_000)
        async with behind_proxy(example, node, may_pass, namespace="shop") as ts:
            is_ending = True
            revision = await ts("kv.put('ballast', text)", text=os.urandom(30_000).hex())
            failures = await ts("attempts.map(({failure}) => failure ?? '')")
        entry = await kv.namespace("shop").get("ballast")
    assert entry is not None
    assert (str(entry.revision), entry.version) == (revision, 1)
    assert any("RESOURCE_EXHAUSTED" in failure for failure in failures)


async def test_calls_on_a_silent_stream_time_out_and_open_the_circuit_breaker(
    example: Path, node: SecuredNode
) -> None:
    answering = asyncio.Event()
    answering.set()
    attempt = f"{ADD}.then(() => 'done', (error) => error.mayBeApplied ? 'sent' : error.reason)"
    # The calls that have to wait begin later, so that the breaker opens before their own deadline.
    later = f"new Promise((resolve) => setTimeout(resolve, 1000)).then(() => {attempt})"
    burst = f"Promise.all(Array.from({{length: 100}}, (_, n) => n < 64 ? {attempt} : {later}))"
    options = {"timeoutMs": 5000, "circuitBreaker": True}
    async with behind_proxy(example, node, answering.wait, **options) as ts:
        answering.clear()
        assert await ts(burst) == ["sent"] * 64 + ["UNAVAILABLE"] * 36
        answering.set()
        await ts(f"(async () => {{ while (await {attempt} !== 'done'); }})()")
        assert await ts(ADD) == 66


def variables_of(node: SecuredNode) -> dict[str, str]:
    return {
        "KVORUM_TARGET": node.address,
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TOKEN": node.tokens["administrator"],
    }


async def test_a_program_ends_without_close(example: Path, node: SecuredNode) -> None:
    program = f"""
        const kv = await Kvorum.connect();
        for (let n = 0; n < 4; n++) await {BURST};
        console.log(await {ADD});
    """
    assert await run(example, program, **variables_of(node)) == "201\n"


async def test_close_lets_started_calls_finish_and_refuses_later_ones(
    example: Path, node: SecuredNode
) -> None:
    """The writes still have to connect and to register, and most of them wait in the client."""
    program = f"""
        const kv = Kvorum.open();
        let done = 0;
        for (let n = 0; n < 200; n++) {ADD}.then(() => done++);
        const closing = kv.close(), error = await {ADD}.catch((error) => error);
        await Promise.all([closing, kv.close()]);
        console.log(done, error.constructor.name, error.reason, error.mayBeApplied);
    """
    assert await run(example, program, **variables_of(node)) == "200 KvorumError CLOSED false\n"


async def test_a_client_certificate_uses_the_peer_port(example: Path, node: SecuredNode) -> None:
    tls = node.certificates.tls("writer")
    variables = variables_of(node) | {
        "KVORUM_TOKEN": "",
        "KVORUM_TLS_CERT": str(tls.cert),
        "KVORUM_TLS_KEY": str(tls.key),
        "KVORUM_PEER_PORT": str(node.config.peer_port),
    }
    program = f"const kv = await Kvorum.connect(); console.log(await {ADD}); await kv.close();"
    assert await run(example, program, **variables) == "1\n"
    without_certificate = variables_of(node) | {"KVORUM_PEER_PORT": str(node.config.peer_port)}
    assert await run(example, program, **without_certificate) == "2\n"


FAILING = "console.log(await Kvorum.connect({timeoutMs: 5000}).catch((error) => error.message));"


async def test_the_error_without_a_ca_names_tls(example: Path, node: SecuredNode) -> None:
    assert "requires TLS" in await run(example, FAILING, KVORUM_TARGET=node.address)


async def test_the_error_without_a_certificate_names_it(example: Path, node: SecuredNode) -> None:
    variables = variables_of(node) | {"KVORUM_TARGET": f"127.0.0.1:{node.config.peer_port}"}
    assert "requires a client certificate" in await run(example, FAILING, **variables)


async def test_a_certificate_must_contain_the_ip_address(example: Path, node: SecuredNode) -> None:
    """This is another spelling of 127.0.0.1, which the certificate does not have."""
    target = f"[::ffff:127.0.0.1]:{node.address.rpartition(':')[2]}"
    printed = await run(example, FAILING, **variables_of(node) | {"KVORUM_TARGET": target})
    assert "does not match" in printed


async def test_nodes_of_the_previous_release(example: Path, tmp_path: Path) -> None:
    python = python_of(PREVIOUS, tmp_path)
    addresses = {f"n{n}": f"127.0.0.1:{port}" for n, port in enumerate(free_ports(3), 1)}
    members = ",".join(map("=".join, addresses.items()))
    nodes = {
        address: await asyncio.create_subprocess_exec(
            *(python, "-P", "-m", "kvorum", "node", name, "--data-dir", tmp_path / name),
            *("--listen", address, "--cluster", members),
        )
        for name, address in addresses.items()
    }
    try:
        for address in nodes:
            async with kvorum.open(address, timeout=5 * DEADLINE_SECONDS) as kv:
                await kv.put("ready", 1)
        async with connected(example, addresses=list(nodes)) as ts:
            await ts(COUNTING)
            sums, ways, _ = await streamed(ts, BURST)
            assert any(ways)
            nodes[await ts("attempts.at(-1).address")].kill()
            sums += await ts(BURST)
            await until_streaming(ts)
            assert (sorted(sums), await ts("kv.get('a:')")) == (list(range(1, 101)), 100)
    finally:
        for process in nodes.values():
            if process.returncode is None:
                process.kill()
            await process.wait()
