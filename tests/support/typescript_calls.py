"""Observes how the client in TypeScript sends its calls, and runs whole programs with it."""

import asyncio
import os
import subprocess
from pathlib import Path

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.typescript import TypeScript

ADD = """kv.txn({operations: [{add: {key: Buffer.from('a:'), amount: 1n}}]})
    .then(({results}) => Number(results[0].add.value))"""

COUNTING = """(async () => {
    const { Client } = (await import("@grpc/grpc-js")).default;
    const { Channel } = await import("../transport/channel.js");
    Object.assign(globalThis, { attempts: [], messages: 0, openStreams: 0 });
    const { attempt } = Channel.prototype, { makeBidiStreamRequest } = Client.prototype;
    Channel.prototype.attempt = async function (...given) {
        const outcome = await attempt.apply(this, given), { failure, by } = outcome;
        attempts.push({ address: this.address, isStreamed: !!by, failure: failure?.message });
        return outcome;
    };
    Client.prototype.makeBidiStreamRequest = function (...given) {
        const stream = makeBidiStreamRequest.apply(this, given), write = stream.write.bind(stream);
        openStreams++;
        stream.on("status", () => openStreams--);
        return Object.assign(stream, { write: (data) => (messages++, write(data)) });
    };
    kv.connection.nodes.channels.forEach((channel) => channel.endSession());
})()"""
"""Defines `attempts`, `messages` and `openStreams`, and ends the streams that it has not seen."""


async def until_streaming(ts: TypeScript, cluster: LocalCluster | None = None) -> str:
    """Write until a stream carries a write. With a cluster, returns the name of that node."""
    names = {node.address: node.name for node in cluster.nodes} if cluster else {}
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            last = await ts("(await kv.put('a:1', 1), await kv.put('a:2', 1), attempts.at(-1))")
            if last["isStreamed"] and (not cluster or last["address"] in names):
                return names.get(last["address"], "")


async def run(example: Path, program: str, **variables: str) -> str:
    """Return the output of a program that has `Kvorum`. It must end by itself, without warnings."""
    source = f'import {{ Kvorum }} from "./dist/index.js";\n{program}'
    ended = await asyncio.to_thread(
        subprocess.run,
        ["node", "--input-type=module", "-e", source],
        cwd=example,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout
