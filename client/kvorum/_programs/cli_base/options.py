"""Options and exit statuses that several groups of commands share."""

from typing import Annotated, Final

import typer

from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.option_names import TARGET_OPTIONS, TARGET_VARIABLE

FAILED: Final = 1
INTERRUPTED: Final = 130
"""The exit status that shells report for a process that was ended by Ctrl-C."""

STDIN: Final = "-"

TargetOption = Annotated[
    str | None,
    typer.Option(
        *TARGET_OPTIONS,
        envvar=TARGET_VARIABLE,
        metavar="TARGET",
        help="host:port,... or a data directory. Default: the local cluster in ./.kvorum.",
    ),
]
ClusterOption = Annotated[
    str | None,
    typer.Option(
        *TARGET_OPTIONS,
        envvar=TARGET_VARIABLE,
        metavar="TARGET",
        help="host:port,... of any nodes. Default: the local cluster in ./.kvorum.",
    ),
]
TimeoutOption = Annotated[
    float,
    typer.Option(
        parser=seconds(0.001),
        metavar=METAVAR,
        help="The timeout of a call, including retries: 10, 500ms, 1m.",
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON for scripts.")]
KeyArgument = Annotated[str, typer.Argument(help="The key.")]
