"""`kvorum get KEY` for scripts, without the libraries that parse options and format output.

With typer and rich, the command needs nearly twice the CPU time. Any other form of it, and any
output to a terminal, is left to data/reading.py. Both take their options from
cli_base/option_names.py.
"""

import os
import sys
from argparse import ArgumentError, ArgumentParser
from collections.abc import Sequence

from kvorum._base.platform import system
from kvorum._base.platform.pipes import writing_output
from kvorum._programs.cli_base.option_names import (
    NAMESPACE_OPTION,
    NAMESPACE_VARIABLE,
    TARGET_OPTIONS,
    TARGET_VARIABLE,
)
from kvorum._programs.cli_base.store import with_store
from kvorum.errors import KvorumError
from kvorum.limits import DEFAULT_TIMEOUT_SECONDS


def run(arguments: Sequence[str]) -> int | None:
    """Run `kvorum get` with these arguments, and return its exit status. None: it was not run."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("key", nargs="?")
    parser.add_argument(*TARGET_OPTIONS, default=os.environ.get(TARGET_VARIABLE) or None)
    parser.add_argument(NAMESPACE_OPTION, default=os.environ.get(NAMESPACE_VARIABLE) or None)
    try:
        given, others = parser.parse_known_args(arguments)
    except ArgumentError:
        return None
    if others or given.key is None or given.key.startswith("-") or sys.stdout.isatty():
        return None
    if not system.IS_UNIX and set(given.target or "") & set("~%$*?["):
        return None  # The complete command expands these characters (_programs/cli_base/paths.py).
    try:
        entry = with_store(
            given.target,
            given.namespace,
            DEFAULT_TIMEOUT_SECONDS,
            lambda kv: kv.get(given.key, type="bytes"),
        )
        if entry is not None:
            with writing_output(), open(sys.stdout.fileno(), "wb", closefd=False) as output:
                output.write(entry.value)
            return 0
        print(f"no key {given.key!r}", file=sys.stderr)
    except BrokenPipeError:
        pass  # The reader of the output has ended.
    except (KvorumError, OSError) as error:
        from kvorum._programs.cli_base import console  # noqa: PLC0415 - imports rich

        console.print_failure(error)
    return 1
