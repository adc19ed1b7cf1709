"""The root command `kvorum`: version, help and error messages."""

from collections.abc import Iterator
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from kvorum._base.platform import system
from kvorum._base.version import installed_version
from kvorum._programs.cli_base import console, negative_numbers, paths
from kvorum._programs.cli_base.options import FAILED
from kvorum.errors import KvorumError


class KvorumGroup(TyperGroup):
    """Prints expected errors as one line on stderr, without a traceback."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for parameter in _parameters(self, ctx):
            # The help of typer shows <bool> after a flag, although a flag takes no value.
            if getattr(parameter, "is_flag", False):
                parameter.metavar = ""
            elif not system.IS_UNIX:
                paths.expand_if_file(parameter)
        return super().parse_args(ctx, negative_numbers.as_arguments(self, args))

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            raise  # the reader of the output has ended; typer exits without a message
        except (KvorumError, OSError) as error:
            console.print_failure(error)
        except MemoryError:
            console.print_error("the command has run out of memory: its input may be too large")
        raise typer.Exit(FAILED)


def _parameters(command: Any, ctx: Any) -> Iterator[Any]:
    yield from command.get_params(ctx)
    for subcommand in getattr(command, "commands", {}).values():
        yield from _parameters(subcommand, ctx)


def _print_version(wanted: bool) -> None:
    if wanted:
        console.out().print(f"kvorum {installed_version()}")
        raise typer.Exit


def _root(
    *,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version."
        ),
    ] = False,
) -> None:
    pass


def new_app() -> typer.Typer:
    """The root command without subcommands."""
    return typer.Typer(
        name="kvorum",
        cls=KvorumGroup,
        help="A replicated, strongly consistent key-value store.",
        no_args_is_help=True,
        context_settings={"help_option_names": ["-h", "--help"]},
        rich_markup_mode="markdown",  # wraps paragraphs at the width of the terminal
        pretty_exceptions_enable=False,
        callback=_root,
    )
