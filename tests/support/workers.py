"""Workers of any release, which evaluate the code that a test sends them.

This is the one harness for old and new workers on one store. A test starts a worker for each
version, with the same target and the same definitions, and then decides who makes each call.
"""

import ast
import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.releases import python_of

CURRENT = "current"
"""The version of the sources that are tested."""

LOOP = """
def _serve():
    import ast, asyncio, inspect, sys, threading, traceback
    loop = None
    globals()["target"] = sys.argv[1]
    answers, sys.stdout = sys.stdout, sys.stderr
    for code in map(eval, sys.stdin):
        try:
            compiled = compile(code, "<call>", "eval", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        except SyntaxError:
            compiled = compile(code, "<call>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        try:
            result = eval(compiled, globals())
            if compiled.co_flags & inspect.CO_COROUTINE:
                if loop is None:
                    loop = asyncio.new_event_loop()
                    threading.Thread(target=loop.run_forever, daemon=True).start()
                result = asyncio.run_coroutine_threadsafe(result, loop).result()
            answer = "returned", repr(result)
        except Exception as error:
            answer = type(error).__name__, traceback.format_exc()
        print(repr(answer), file=answers, flush=True)

_serve()
"""


@dataclass(frozen=True)
class Outcome:
    kind: str
    """The word "returned", or the name of the exception."""
    text: str
    """The `repr` of the result, or the traceback."""


class Worker:
    """A process whose code sees the variable `target`, and the names that earlier code defined."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def attempt(self, code: str) -> Outcome:
        """Evaluate an expression, or execute statements. Both may use `await`."""
        assert self._process.stdout is not None
        print(repr(code), file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        assert answer, "the worker has ended"
        return Outcome(*ast.literal_eval(answer))

    def run(self, code: str, expected: str = "returned") -> str:
        """Like `attempt`, but check the kind of the outcome, and return its text."""
        outcome = self.attempt(code)
        assert outcome.kind == expected, f"{code}\n{outcome.text}"
        return outcome.text

    def value(self, code: str) -> Any:
        """Return the result of an expression, which must be a literal."""
        return ast.literal_eval(self.run(code))

    async def run_async(self, code: str, expected: str = "returned") -> str:
        """Like `run`, for a test whose event loop must meanwhile serve the store."""
        return await asyncio.to_thread(self.run, code, expected)


@contextmanager
def worker(version: str, directory: Path, target: str) -> Iterator[Worker]:
    """Start a worker of a release, or of CURRENT. Its sources are extracted below `directory`."""
    python = sys.executable if version == CURRENT else python_of(version, directory)
    command, pipe = [python, "-P", "-c", LOOP, target], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            yield Worker(process)
        finally:
            process.kill()  # A regular end could wait for a store in the event loop of the test.
