"""Runs `kvorum` commands in the process of the test."""

import os
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Self

import pytest
import typer.testing
from typer.testing import CliRunner, Result

from kvorum._programs.cli.app import app
from kvorum._programs.cli.commands import app_for
from kvorum.namespaces import Overview

# The runner would convert all commands for each invocation, which takes longer than most commands.
typer.testing._get_command = cache(typer.testing._get_command)


@cache
def app_with(command: str = "") -> typer.Typer:
    """As in a process, the root has only the command that runs. Each other one would cost time."""
    return app_for([command]) if command.isalpha() else app


@dataclass(frozen=True, slots=True)
class Ran:
    """The exit status and the output of a command."""

    status: int
    out: str
    out_bytes: bytes
    err: str


def kvorum(*arguments: str, stdin: str = "", env: Mapping[str, str | None] | None = None) -> Ran:
    """Run a command. Raises exceptions that the command has not turned into an exit status."""
    root = app_with(*arguments[:1])
    result = CliRunner().invoke(root, list(arguments), input=stdin, env=env, prog_name="kvorum")
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return Ran(result.exit_code, result.stdout, result.stdout_bytes, result.stderr)


def rest_of_terminal(ours: int) -> bytes:
    """Read a pseudo-terminal whose other side is closed. One read can return only a part."""
    rest = b""
    with suppress(OSError):  # Linux reports the end as an error.
        while part := os.read(ours, 4096):
            rest += part
    return rest


class AdminStub:
    """The base of classes that replace `ClusterAdmin`. It records the addresses of the command."""

    addresses: tuple[str, ...] = ()

    def install(self, monkeypatch: pytest.MonkeyPatch) -> Self:
        monkeypatch.setattr("kvorum._programs.admin.cluster.ClusterAdmin", self._connect)
        return self

    async def overview(self, address: str) -> Overview:
        return Overview(namespaces=(), nodes=(), moves_paused=False)

    def _connect(self, addresses: tuple[str, ...]) -> nullcontext[Self]:
        self.addresses = addresses
        return nullcontext(self)


class Store:
    """Runs commands with an embedded store."""

    def __init__(self, path: Path) -> None:
        self.target = str(path)

    def __call__(self, *arguments: str, stdin: str = "") -> Ran:
        return kvorum(*arguments, stdin=stdin, env={"KVORUM_TARGET": self.target})

    def put_bytes(self, data: bytes, *options: str) -> Result:
        """Run `put` with input that is not UTF-8."""
        arguments = ["put", "k", "-", *options, "--target", self.target]
        return CliRunner().invoke(app_with("put"), arguments, input=data)
