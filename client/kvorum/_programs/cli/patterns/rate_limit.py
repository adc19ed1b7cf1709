"""`kvorum rate-limit`: shows and resets what a `RateLimiter` has counted for one identifier.

The store has no definitions of limiters, so the commands need the arguments of the program.
"""

from enum import StrEnum
from typing import Annotated, Final

import typer

from kvorum import KV, limits
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import with_store
from kvorum.patterns import RateLimiter, RateStanding
from kvorum.units import format_duration

_NOTHING_COUNTED: Final = (
    "nothing is counted for this identifier. If you expected events, compare the name, --window,"
    " --algorithm and --namespace with those of the program"
)

app = typer.Typer(help="Show and reset the rate limit of a user.", no_args_is_help=True)


class Algorithm(StrEnum):
    SLIDING_LOG = "sliding_log"
    SLIDING_COUNTER = "sliding_counter"
    GCRA = "gcra"


NameArgument = Annotated[str, typer.Argument(help="The name of the RateLimiter.")]
IdentifierArgument = Annotated[str, typer.Argument(help="The user or address that is limited.")]
LimitOption = Annotated[int, typer.Option(metavar="N", min=1, help="The limit in the program.")]
WindowOption = Annotated[
    float,
    typer.Option(parser=seconds(0.001), metavar=METAVAR, help="The window in the program: 60, 1h."),
]
AlgorithmOption = Annotated[
    Algorithm, typer.Option(metavar="NAME", help="sliding_log, sliding_counter or gcra.")
]
BurstOption = Annotated[
    int | None, typer.Option(metavar="N", min=1, help="The burst of gcra. Default: the limit.")
]


@app.command()
def show(
    name: NameArgument,
    identifier: IdentifierArgument,
    *,
    limit: LimitOption,
    window: WindowOption,
    algorithm: AlgorithmOption = Algorithm.SLIDING_LOG,
    burst: BurstOption = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show how much of a limit remains. This does not count as an event."""

    async def peek(kv: KV) -> RateStanding:
        limiter = RateLimiter(
            kv, name, limit=limit, window=window, algorithm=algorithm.value, burst=burst
        )
        return await limiter.peek(identifier)

    standing = with_store(target, namespace, timeout, peek)
    if as_json:
        fields = ("limit", "remaining", "more_after", "reset_after")
        print_json({field: getattr(standing, field) for field in fields})
    elif standing.reset_after:
        console.out().print(
            f"{standing.remaining} remaining, more in {format_duration(standing.more_after)},"
            f" all in {format_duration(standing.reset_after)}"
        )
    else:
        console.out().print(f"{standing.remaining} remaining")
        console.hint(_NOTHING_COUNTED)


@app.command()
def reset(
    name: NameArgument,
    identifier: IdentifierArgument,
    *,
    limit: LimitOption,
    window: WindowOption,
    algorithm: AlgorithmOption = Algorithm.SLIDING_LOG,
    burst: BurstOption = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Make the full limit available again. Each window and algorithm needs its own reset.

    The exit status is 1 if nothing was counted.
    """

    async def forget(kv: KV) -> bool:
        limiter = RateLimiter(
            kv, name, limit=limit, window=window, algorithm=algorithm.value, burst=burst
        )
        if not (await limiter.peek(identifier)).reset_after:
            return False
        await limiter.reset(identifier)
        return True

    was_reset = with_store(target, namespace, timeout, forget)
    if as_json:
        print_json({"reset": was_reset})
    elif was_reset:
        console.out().print("reset")
    if not was_reset:
        console.hint(_NOTHING_COUNTED)
        raise typer.Exit(FAILED)
