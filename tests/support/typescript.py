"""Builds client/typescript, and evaluates expressions with it in a process of Node.js.

Without Node.js, the tests fail. If they were skipped, nobody would notice a broken example.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import kvorum
from kvorum import KV
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.sources import ROOT

PACKAGE = "client/typescript"
"""The folder of the package in a checkout."""
README = (ROOT / PACKAGE / "README.md").read_text("utf-8")
TESTS = ROOT / "tests/typescript"

USERS = """(await Collection.open(kv, '{user}', {
    email: {fields: ['email'], unique: true, values: (user) => [user.email]},
    place: {fields: ['email', 'floor'], unique: false, values: (u) => [[u.email, u.floor]]},
}))"""


def build(directory: Path) -> None:
    """Run the commands of the README. They also compile the files in tests/typescript."""
    assert shutil.which("npm"), "these tests need Node.js 26 or newer, and npm"
    python = shutil.ignore_patterns("*.py", "__pycache__")
    shutil.copytree(TESTS, directory / "src/tests", ignore=python)
    [script] = re.findall(r"^    KVORUM=.*\n((?:    .*\n)+)", README, re.M)
    variables = os.environ | {"KVORUM": str(ROOT)}
    subprocess.run(["bash", "-ec", script], cwd=directory, env=variables, timeout=600, check=True)


def copy_sources(checkout: Path, sources: Path = ROOT) -> None:
    built = shutil.ignore_patterns("node_modules", "dist", "generated")
    for folder in ("proto", PACKAGE):
        shutil.copytree(sources / folder, checkout / folder, ignore=built)


def install(project: Path, checkout: Path, sources: Path = ROOT) -> None:
    """Create a project, and install the package as the README says, from a copy of its sources."""
    copy_sources(checkout, sources)
    project.mkdir()
    (project / "package.json").write_text('{"type": "module"}')
    [script] = re.findall(r"^    npm ci --prefix.*\n.*\n", README, re.M)
    variables = os.environ | {"KVORUM": str(checkout)}
    subprocess.run(["bash", "-ec", script], cwd=project, env=variables, timeout=600, check=True)


class Thrown(Exception):
    """An expression has thrown an error."""


class TypeScript:
    """Evaluates expressions concurrently. They see `kv`, the patterns and the given variables.

    A bigint is returned as text, and undefined as None.
    """

    def __init__(self, requests: asyncio.StreamWriter, answers: asyncio.StreamReader) -> None:
        self._requests, self._answers = requests, answers
        self._ids = count()
        self._received: dict[int, tuple[Any, str | None]] = {}
        self._reading: asyncio.Task[None] | None = None

    async def __call__(self, code: str, **variables: Any) -> Any:
        number = next(self._ids)
        self._requests.write(json.dumps([number, code, variables]).encode() + b"\n")
        while number not in self._received:
            if self._reading is None or self._reading.done():
                self._reading = asyncio.create_task(self._read())
            await self._reading
        value, error = self._received.pop(number)
        if error:
            raise Thrown(error)
        return value

    async def _read(self) -> None:
        line = await self._answers.readline()
        assert line, "Node.js has ended"
        number, value, error = json.loads(line)
        self._received[number] = value, error


@asynccontextmanager
async def connected(directory: Path, **options: Any) -> AsyncIterator[TypeScript]:
    """`options` are those of `Kvorum.connect`, with paths instead of the contents of files."""
    argument = json.dumps({"timeoutMs": DEADLINE_SECONDS * 1000, **options}, default=str)
    process = await asyncio.create_subprocess_exec(
        *("node", directory / "dist/tests/peer.js", argument),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        limit=2**20,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        yield TypeScript(process.stdin, process.stdout)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def bookings(value: str) -> str:
    index = f"{{fields: null, unique: true, values: (one) => [{value}]}}"
    return f"(await Collection.open(kv, 'booking', {{at: {index}}}))"


@asynccontextmanager
async def both(
    example: Path, node: SecuredNode, **settings: Any
) -> AsyncIterator[tuple[KV, TypeScript]]:
    """Both clients, in a new namespace with these settings."""
    tls, token = node.certificates.tls(), node.tokens["administrator"]
    async with kvorum.open(node.address, tls=tls, token=token, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("shop", **settings)
        async with connected(
            example, addresses=[node.address], tls={"ca": tls.ca}, token=token, namespace="shop"
        ) as ts:
            yield kv.namespace("shop"), ts


def collection(name: str, **values: str) -> str:
    """Each index is unique, and is on the field with its name. `values` may use `one`."""
    indexes = (
        f"{field}: {{fields: ['{field}'], unique: true, values: (one) => [{value}]}}"
        for field, value in values.items()
    )
    return f"(await Collection.open(kv, '{name}', {{{', '.join(indexes)}}}))"
