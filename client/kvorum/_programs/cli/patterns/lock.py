"""`kvorum lock`: runs a command under a lock, and shows locks, semaphores and elections."""

import sys
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime
from enum import StrEnum
from itertools import takewhile
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from typer.core import TyperCommand, TyperOption

from kvorum import limits
from kvorum._base.platform import system
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli.patterns.partitions import require_own_keys
from kvorum._programs.cli_base import completion, console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.partitions import ForeignOption
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.errors import InvalidArgument, PermissionDenied
from kvorum.patterns import Caller, Lock, NamedLine, list_lines, read_line
from kvorum.patterns.lines import find_lines
from kvorum.units import format_duration

if TYPE_CHECKING:
    from kvorum import KV
    from kvorum._base.platform.process_supervisor import Outcome


BUSY: Final = 75
"""EX_TEMPFAIL of sysexits.h."""
LOST: Final = 76

app = typer.Typer(
    help="Run a command under a lock, and show who holds locks.", no_args_is_help=True
)


class Kind(StrEnum):
    LOCK = "lock"
    SEMAPHORE = "semaphore"
    ELECTION = "election"


async def _names(kv: KV, ctx: typer.Context, incomplete: str) -> Iterable[str]:
    kinds = [Kind.LOCK] if ctx.info_name == "run" else _kinds(ctx.params.get("kind"))
    lines, _ = await _list(kv, kinds, incomplete, 100)
    return dict.fromkeys(line.name for line in lines)


def _check_name(ctx: typer.Context, name: str) -> str:
    if not name and not ctx.resilient_parsing:
        raise typer.BadParameter("the name of a lock cannot be empty")
    return name


NameArgument = Annotated[
    str,
    typer.Argument(
        help="The name of the lock.",
        callback=_check_name,
        autocompletion=completion.from_store(_names),
    ),
]
KindOption = Annotated[
    Kind | None,
    typer.Option(metavar="KIND", help="Only this kind: lock, semaphore or election."),
]
WaitOption = Annotated[
    float | None,
    typer.Option(
        parser=seconds(),
        metavar=METAVAR,
        help="How long to wait for the lock: 30s, 5m. 0 does not wait. Default: no limit.",
    ),
]
BusyStatusOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=0,
        max=255,
        help="The exit status if the lock is not free in time. 0 also prints no message.",
    ),
]
TtlOption = Annotated[
    float,
    typer.Option(
        parser=seconds(1),
        metavar=METAVAR,
        help="After this time, the lock is free if this process or its machine has died.",
    ),
]


class _RunCommand(TyperCommand):
    """Refuses an option between the command and `--`, because it may be meant for either program.

    If kvorum took it, the command would run without its `--timeout`. If the command got it, a
    `--target` would be missed, and the command would run under the lock of another store.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        options = [one for one in self.get_params(ctx) if isinstance(one, TyperOption)]
        with_value = {name for one in options if not one.is_flag for name in one.opts}
        words, arguments = takewhile(lambda word: word != "--", args), 0
        for word in words:
            if word == "-" or not word.startswith("-"):
                arguments += 1
            elif arguments > 1 and not ctx.resilient_parsing:
                ctx.fail(
                    f"{word!r} may be an option of kvorum or of the command. Put -- before the"
                    " command: kvorum lock run NAME [OPTIONS] -- COMMAND..."
                )
            elif word in with_value:
                next(words, None)
        return super().parse_args(ctx, args)


@app.command(cls=_RunCommand)
def run(
    name: NameArgument,
    command: Annotated[list[str], typer.Argument(help="The command and its arguments, after --.")],
    *,
    wait: WaitOption = None,
    busy_status: BusyStatusOption = BUSY,
    ttl: TtlOption = 30,
    owner: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The holder that others see. Default: host:PID."),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the outcome as JSON, to stderr.")
    ] = False,
    foreign: ForeignOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Run a command while holding a lock.

    Put the options of kvorum before `--`, and the command after it:
    `kvorum lock run backup --wait 0 -- ./backup.sh --full`

    The command gets the terminal and the open files of kvorum, and the variables `KVORUM_LOCK` and
    `KVORUM_FENCING_TOKEN`. SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 are passed on to
    it. If the lock cannot be renewed or kvorum is killed, the command and its children are ended
    before the lock expires. Processes that the command leaves behind are ended too.

    The exit status is that of the command, 75 if the lock was not free, or 76 if it was lost.
    """
    if not system.IS_UNIX:
        raise InvalidArgument("kvorum lock run needs Linux or macOS: on Windows, use it in WSL")

    async def work(kv: KV) -> tuple[int | None, Outcome | None]:
        from kvorum._programs.cli.patterns import locked_command  # noqa: PLC0415 - not for Windows

        if not foreign:
            await require_own_keys(kv, "lock", name)
        lock = Lock(kv, name, ttl=ttl, wait=wait, owner=owner)
        if wait != 0 and sys.stderr.isatty() and not as_json:
            await _announce_wait(lock, name)
        held = await lock.acquire()
        if held is None:
            return None, None
        variables = {"KVORUM_LOCK": name, "KVORUM_FENCING_TOKEN": str(held.fencing_token)}
        try:
            outcome = await locked_command.run(command, variables, held, ttl)
        finally:
            was_held = await lock.release(held)
        return held.fencing_token, outcome._replace(is_lost=outcome.is_lost or not was_held)

    token, outcome = with_store(target, namespace, timeout, work, create=True, helper=True)
    result, status, error = _judge(name, outcome, busy_status)
    if as_json:
        facts = {"name": name, "result": result, "status": status, "fencing_token": token}
        sys.stderr.write(json_text.dump_line(facts | {"error": error}).decode())
    elif error is not None and status:
        console.print_error(error)
    elif outcome is not None and outcome.leftovers:
        console.err().print(
            f"kvorum: ended {outcome.leftovers} leftover process(es) of the command"
        )
    raise typer.Exit(status)


async def _announce_wait(lock: Lock, name: str) -> None:
    for holder in (await lock.line()).holders:
        console.hint(f"waiting for the lock {name!r}, which {holder.owner!r} holds")


def _judge(name: str, outcome: Outcome | None, busy_status: int) -> tuple[str, int, str | None]:
    """Return the result for `--json`, the exit status, and the message of an error."""
    if outcome is None:
        advice = "`kvorum lock show` shows the holder, and --wait sets how long to wait"
        return "busy", busy_status, f"the lock {name!r} is not free: {advice}"
    if outcome.error is not None:
        return "failed", outcome.status, outcome.error
    if outcome.is_lost:
        advice = "check the store with `kvorum status`; a longer --ttl outlasts longer outages"
        return "lost", LOST, f"the lock {name!r} was lost, and the command has ended: {advice}"
    return "finished", outcome.status, None


@app.command()
def show(
    name: NameArgument,
    *,
    kind: KindOption = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show who holds a lock, and who waits for it.

    This also shows a semaphore or an election with this name. The exit status is 1 if the name has
    no callers.
    """

    async def work(kv: KV) -> list[NamedLine]:
        async def read(one: Kind) -> NamedLine | None:
            return await read_line(kv, one.value, name)

        if usual := list(filter(None, await _where_allowed(_kinds(kind), read))):
            return usual
        # This search comes second, because it fails if any partition has no leader.
        found = await _where_allowed(_kinds(kind), lambda one: find_lines(kv, one.value, name))
        return [line for lines in found for line in lines]

    lines = with_store(target, namespace, timeout, work)
    if not lines:
        console.hint(f"nobody holds {name!r} or waits for it")
        raise typer.Exit(FAILED)
    for line in lines:
        if as_json:
            print_json(_describe(line))
        else:
            _print_callers(line)


@app.command("list")
def list_(
    prefix: Annotated[str, typer.Argument(help="Only names that begin with this text.")] = "",
    *,
    kind: KindOption = None,
    limit: Annotated[
        int,
        typer.Option(
            "--limit", "-n", metavar="N", min=1, help="The maximum number of names of each kind."
        ),
    ] = 100,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """List the locks, semaphores and elections that are in use.

    Kinds that you may not read are left out.
    """
    lines, is_cut = with_store(
        target, namespace, timeout, lambda kv: _list(kv, _kinds(kind), prefix, limit)
    )
    if as_json:
        print_json({"locks": [_describe(line) for line in lines], "complete": not is_cut})
    elif lines:
        table = console.new_table(
            "name", "kind", "held by", "for", "waiting", numbers=("for", "waiting")
        )
        for line in lines:
            age = _between(line.holders[0].since, line.at) if line.holders else "-"
            cells = line.name + _place(line), line.kind, _holders(line), age, str(len(line.waiting))
            table.add_row(*map(console.line, cells))
        console.out().print(table)
    else:
        below = f" whose name begins with {prefix!r}" if prefix else ""
        what = kind or "lock, semaphore or election"
        console.hint(f"found no {what}{below} in use")
    if is_cut:
        console.hint("there may be more: give a prefix, or raise --limit")


def _kinds(kind: str | None) -> list[Kind]:
    return [one for one in Kind if kind in (None, one)]


async def _where_allowed[T](kinds: list[Kind], read: Callable[[Kind], Awaitable[T]]) -> list[T]:
    """Read each kind that the user may read. Raises PermissionDenied if there is none."""
    results, refusals = [], []
    for kind in kinds:
        try:
            results.append(await read(kind))
        except PermissionDenied as refusal:
            refusals.append(refusal)
    if refusals and not results:
        raise refusals[0]
    return results


async def _list(kv: KV, kinds: list[Kind], prefix: str, limit: int) -> tuple[list[NamedLine], bool]:
    """Return up to `limit` lines of each kind, and whether there may be more."""

    async def read(kind: Kind) -> tuple[list[NamedLine], str | None]:
        lines: list[NamedLine] = []
        cursor = None
        while True:
            count = min(limit - len(lines), limits.MAX_PAGE_RECORDS)
            page = await list_lines(kv, kind.value, prefix=prefix, limit=count, cursor=cursor)
            lines += page.lines
            cursor = page.cursor
            if cursor is None or len(lines) >= limit:
                return lines, cursor

    found = await _where_allowed(kinds, read)
    return [line for lines, _ in found for line in lines], any(cursor for _, cursor in found)


def _describe(line: NamedLine) -> dict[str, Any]:
    def describe(caller: Caller) -> dict[str, Any]:
        expires_at = caller.expires_at and caller.expires_at.isoformat()
        return {"owner": caller.owner, "since": caller.since.isoformat(), "expires_at": expires_at}

    return {
        "kind": line.kind,
        "name": line.name,
        "partition": line.partition,
        "permits": line.permits,
        "holders": [describe(caller) for caller in line.holders],
        "waiting": [describe(caller) for caller in line.waiting],
    }


def _print_callers(line: NamedLine) -> None:
    permits = f", {_holders(line)}" if line.kind == "semaphore" else ""
    console.out().print(line.kind, console.line(line.name, "bold") + _place(line) + permits)
    table = console.new_table("owner", "state", "for", "expires in", numbers=("for", "expires in"))
    served = "[green]leads[/]" if line.kind == "election" else "[green]holds[/]"
    for state, callers in ((served, line.holders), ("waits", line.waiting)):
        for caller in callers:
            times = _between(caller.since, line.at), _between(line.at, caller.expires_at)
            table.add_row(console.line(caller.owner), state, *times)
    console.out().print(table)


def _place(line: NamedLine) -> str:
    return "" if line.partition is None else f" (partition {line.partition})"


def _holders(line: NamedLine) -> str:
    if line.kind == "semaphore":
        return f"{len(line.holders)} of {line.permits or '?'} permits in use"
    return line.holders[0].owner if line.holders else "-"


def _between(start: datetime | None, end: datetime | None) -> str:
    return (
        "-" if start is None or end is None else format_duration(int((end - start).total_seconds()))
    )
