"""A program with the client in TypeScript ends, also if a node is lost or calls are waiting."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both
from tests.support.typescript_calls import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@contextmanager
def silent_port(*, accepts: bool) -> Iterator[str]:
    """A frozen node accepts connections. With a full queue, a port is like a lost machine."""
    with ExitStack() as stack:
        port = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=16 * accepts))
        if not accepts:
            stack.enter_context(socket.create_connection(port.getsockname()))
        yield f"127.0.0.1:{port.getsockname()[1]}"


@pytest.mark.parametrize("ending", ["await kv.close()", ""], ids=["close", "no close"])
async def test_a_program_ends_while_other_nodes_are_lost_and_frozen(
    example: Path, node: SecuredNode, ending: str
) -> None:
    """The client connects to all nodes, as it does after a slow call."""
    with silent_port(accepts=False) as lost, silent_port(accepts=True) as frozen:
        program = f"""
            const kv = Kvorum.open(), {{ nodes }} = kv.connection;
            nodes.current = nodes.given[0];
            await kv.put("job", "begun");
            nodes.listen();
            await kv.put("job", "done");
            console.log(await kv.get("job"));
            {ending};
        """
        printed = await run(
            example,
            program,
            KVORUM_TARGET=f"{node.address},{lost},{frozen}",
            KVORUM_TLS_CA=str(node.certificates.tls().ca),
            KVORUM_TOKEN=node.tokens["administrator"],
        )
    assert printed == "done\n"


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "TLS"])
@pytest.mark.parametrize("accepts", [False, True], ids=["lost", "frozen"])
async def test_the_time_limit_of_close_ends_the_calls_and_the_program(
    example: Path, accepts: bool, tls: bool
) -> None:
    with silent_port(accepts=accepts) as address:
        options = {"addresses": [address], "timeoutMs": 3_600_000} | ({"tls": {}} if tls else {})
        program = f"""
            const kv = Kvorum.open({json.dumps(options)});
            const calls = [kv.get("a"), kv.put("a", 1)].map((call) => call.catch((e) => e.reason));
            await Promise.all([kv.close(), kv.close({{ timeoutMs: 100 }})]);
            console.log(...(await Promise.all(calls)));
        """
        assert await run(example, program) == "CLOSED CLOSED\n"


async def test_close_says_which_of_the_ended_writes_may_be_applied(
    example: Path, node: SecuredNode
) -> None:
    """The stream drops all calls. The large put waits for the small one, and is never sent."""
    async with both(example, node) as (_, ts):
        outcomes = await ts("""(async () => {
            const { Session } = await import("../transport/session.js");
            do await kv.put("a", 1); while (!kv.connection.nodes.current.report);
            Session.prototype.send = () => () => {};
            const writes = [kv.put("a", 2), kv.put("a", "x".repeat(1e5))];
            const errors = writes.map((write) => write.catch((e) => [e.reason, e.mayBeApplied]));
            await kv.close({ timeoutMs: 0 });
            return Promise.all(errors);
        })()""")
    assert outcomes == [["CLOSED", True], ["CLOSED", False]]


async def test_close_declares_no_parameter(example: Path) -> None:
    """With `afterAll(kv.close.bind(kv))`, Jest and Mocha would otherwise wait for a callback."""
    assert await run(example, "console.log(Kvorum.prototype.close.length)") == "0\n"


async def test_close_works_as_a_listener(example: Path, node: SecuredNode) -> None:
    """It ignores the argument of an event, and a wrong time does not end a started write."""
    async with both(example, node) as (kv, ts):
        for wrong in ("-1", "'0'", "NaN"):
            with pytest.raises(Thrown, match='"timeoutMs"'):
                await ts(f"kv.close({{timeoutMs: {wrong}}})")
        events = "['SIGTERM', 0, null]"
        await ts(f"Promise.all([kv.put('a', 1), ...{events}.map((given) => kv.close(given))])")
        assert await kv.get_value("a") == 1


async def test_close_ends_watches_locks_and_flags(example: Path, node: SecuredNode) -> None:
    with silent_port(accepts=False) as lost, silent_port(accepts=True) as frozen:
        program = """
            const { FeatureFlags, Lock } = await import("./dist/index.js");
            const kv = Kvorum.open(), { nodes } = kv.connection;
            nodes.current = nodes.given[0];
            await FeatureFlags.open(kv);
            const held = await new Lock(kv, "a").acquire();
            const waiting = [new Lock(kv, "a").acquire()];
            for (const turn of [0, 1, 2]) {
                kv.connection.feeds.turn = turn;
                const beginning = kv.watch({ key: "a", since: 1n }).begin();
                if (turn) waiting.push(beginning);
                else await beginning; // Nobody reads this watch.
                await kv.get("a");
            }
            waiting.push(kv.watch({ key: "a" })[Symbol.asyncIterator]().next());
            const ends = waiting.map((one) => one.then(() => "CLOSED", (error) => error.reason));
            await kv.close();
            console.log(...new Set(await Promise.all(ends)), held.signal.aborted);
        """
        printed = await run(
            example,
            program,
            KVORUM_TARGET=f"{node.address},{lost},{frozen}",
            KVORUM_TLS_CA=str(node.certificates.tls().ca),
            KVORUM_TOKEN=node.tokens["administrator"],
        )
    assert printed == "CLOSED true\n"


async def test_a_client_is_closed_when_nothing_refers_to_it(
    example: Path, node: SecuredNode
) -> None:
    program = """
        import { Lock } from "./dist/index.js";
        import { setTimeout } from "node:timers/promises";
        async function use(work) {
            const kv = Kvorum.open({ circuitBreaker: true });
            await work(kv);
            return kv.closing;
        }
        let lock;
        const locking = await use(async (kv) => void (lock = new Lock(kv, "a")));
        const dropped = await use((kv) => kv.put("a", 1));
        const writing = Kvorum.open().put("b", 1);
        while (!dropped.aborted) gc(), await setTimeout(5);
        console.log((await writing) > 0n, locking.aborted, Boolean(lock));
    """
    printed = await run(
        example,
        program,
        NODE_OPTIONS="--expose-gc",
        KVORUM_TARGET=node.address,
        KVORUM_TLS_CA=str(node.certificates.tls().ca),
        KVORUM_TOKEN=node.tokens["administrator"],
    )
    assert printed == "true false true\n"
