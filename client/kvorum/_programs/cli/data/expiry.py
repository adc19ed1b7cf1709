"""`kvorum ttl | touch | persist`: when a key expires."""

from typing import Annotated

import typer
from rich.markup import escape

from kvorum import limits
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import (
    FAILED,
    JsonOption,
    KeyArgument,
    TargetOption,
    TimeoutOption,
)
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text


def ttl(
    key: KeyArgument,
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print the remaining TTL of a key in seconds, or "never" if the key does not expire.

    The exit status is 1 if the key does not exist.
    """
    left = with_store(target, namespace, timeout, lambda kv: kv.ttl(key))
    if left == 0:
        _fail(key)
    if as_json:
        console.write(json_text.dump_line({"ttl": left}))
    else:
        print("never" if left is None else left)


def touch(
    key: KeyArgument,
    length: Annotated[
        float,
        typer.Argument(parser=seconds(), metavar=METAVAR, help="The new TTL: 90, 5m, 7d."),
    ],
    *,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Set the TTL of a key. The value and its revision do not change.

    The exit status is 1 if the key does not exist.
    """
    if not with_store(target, namespace, timeout, lambda kv: kv.touch(key, length)):
        _fail(key)
    console.out().print("touched")


def persist(
    key: KeyArgument,
    *,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Remove the TTL of a key. It then never expires, unless it has a lease.

    The exit status is 1 if the key does not exist.
    """
    if not with_store(target, namespace, timeout, lambda kv: kv.persist(key)):
        _fail(key)
    console.out().print("persisted")


def _fail(key: str) -> None:
    console.err().print(f"no key {escape(repr(key))}", soft_wrap=True)
    raise typer.Exit(FAILED)
