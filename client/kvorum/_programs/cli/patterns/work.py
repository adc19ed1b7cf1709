"""`kvorum queue work`: runs a worker."""

import asyncio
import logging
import os
import pkgutil
import sys
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import typer

from kvorum import limits
from kvorum._base.platform.poller import log_unless_spurious
from kvorum._programs.cli.patterns.queue import QueueArgument, app
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import (
    OpenStore,
    choose_namespace,
    choose_target,
    exported,
    with_path,
    with_store,
)
from kvorum._programs.json_lines import json_text
from kvorum.errors import InvalidArgument
from kvorum.patterns import Outcome, Queue
from kvorum.patterns.queue.worker import reloading
from kvorum.patterns.queue.worker.handler import is_async
from kvorum.patterns.shared.stopping import limit_exit, stop_or_signals
from kvorum.sync import SyncKV

if TYPE_CHECKING:
    from kvorum import KV
    from kvorum._programs.cli.patterns.route import Route
    from kvorum.opening import Opening

TypeOption = Annotated[
    Literal["json", "text", "bytes", "msgpack"],
    typer.Option(
        "--type", metavar="TYPE", help="The type of the values: json, text, bytes or msgpack."
    ),
]

_TIME_LIMIT_HELP: Final = (
    "A job fails after this time. A blocking handler is only ended with --processes."
)


def _duration(help_text: str, least: float = 0.001) -> Any:
    return typer.Option(parser=seconds(least), metavar=METAVAR, help=help_text)


@app.command()
def work(
    name: QueueArgument,
    handler: Annotated[
        str, typer.Argument(help="The function that gets each job, as module:function, or a URL.")
    ],
    *,
    secret_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="With a URL: sign the requests with this secret."),
    ] = None,
    concurrency: Annotated[
        int,
        typer.Option(
            "--concurrency", "-c", metavar="N", min=1, help="How many jobs run at a time."
        ),
    ] = 1,
    group_concurrency: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, help="How many jobs of a group run at a time, in all workers."
        ),
    ] = 1,
    processes: Annotated[
        bool, typer.Option("--processes", help="Run the handler in child processes.")
    ] = False,
    max_jobs_per_child: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="With --processes: replace a child after N jobs."),
    ] = None,
    reload: Annotated[
        bool, typer.Option("--reload", help="Restart when a Python file in this directory changes.")
    ] = False,
    time_limit: Annotated[float | None, _duration(_TIME_LIMIT_HELP)] = None,
    grace: Annotated[float, _duration("How long a shutdown waits for running jobs.", 0)] = 25,
    until_empty: Annotated[
        bool, typer.Option("--until-empty", help="Stop when no job is waiting or running here.")
    ] = False,
    lease: Annotated[
        float, _duration("After this time, the job of a dead worker can run again.")
    ] = 60,
    max_attempts: Annotated[
        int, typer.Option(metavar="N", min=1, help="After so many failures, a job is dead.")
    ] = 10,
    backoff: Annotated[
        float, _duration("The delay before the first retry. It doubles with each failure.")
    ] = 10,
    value_type: TypeOption = "json",
    as_json: Annotated[bool, typer.Option("--json", help="Print each attempt as JSON.")] = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Run a worker: call a function for each job of a queue, or of several: mails,reports.

    The function can be async or blocking. Its module can be in the current directory. `job.kv` is
    the store of the queue. KVORUM_TARGET and KVORUM_NAMESPACE are set too.

    With a URL, the worker posts each job there (docs/jobs-over-http.md). A status 2xx finishes the
    job, and 410 makes it dead. While the route refuses connections, jobs wait.

    At SIGTERM or Ctrl-C, the worker finishes its jobs within the grace period, releases the others,
    and exits with status 0. A second signal ends it at once.
    """

    async def run(kv: KV) -> None:
        # The handler's module usually has a second store.
        asyncio.get_running_loop().set_exception_handler(log_unless_spurious)
        first, *others = [
            Queue(kv, one.strip(), type="bytes" if route else value_type) for one in name.split(",")
        ]
        where = f"{name} in {choose_target(target)}"
        console.err().print(
            f"working on {where} with {route or handler}; Ctrl-C stops", markup=False
        )
        async with route or nullcontext():
            await first.run(
                function,
                also=others,
                concurrency=concurrency,
                group_concurrency=group_concurrency,
                processes=processes,
                max_jobs_per_child=max_jobs_per_child,
                time_limit=time_limit,
                grace=grace,
                until_empty=until_empty,
                lease=lease,
                max_attempts=max_attempts,
                backoff=backoff,
                stop=stop,
                on_outcome=_print_json if as_json else _print_line,
            )
        if OpenStore.current is None:  # `kvorum shell` goes on.
            limit_exit()

    route = None
    if "://" in handler:
        if processes or reload:
            raise InvalidArgument("--processes and --reload are only for a function, not for a URL")
        route = _route(handler, value_type, secret_file, time_limit)
    elif secret_file is not None:
        raise InvalidArgument("--secret-file is only for a URL, not for a function")
    if reload and reloading.supervise(Path.cwd()):
        return
    # Also a signal during the import stops with status 0.
    with stop_or_signals(None) as stop, _shared_with_handler(target, namespace):
        function: Callable[[Any], object] = route or _import(handler)
        _show_log()
        place = _in_this_thread if is_async(function) and not processes else _in_store
        with_store(target, namespace, timeout, run, create=not until_empty, run=place)


def _in_store(store: Opening, work: Callable[[KV], Awaitable[None]]) -> None:
    """Run the worker in the thread of the store. Only a store with a thread lets handlers fork."""
    with SyncKV.open(store) as kv:
        kv.run(work)


def _in_this_thread(store: Opening, work: Callable[[KV], Awaitable[None]]) -> None:
    """Run the worker in this thread, because its handler can fork in the worker's event loop."""

    async def session() -> None:
        try:
            await work(store)  # Its first call starts the thread of the store.
        finally:
            await store.close()

    asyncio.run(session())


def _shared_with_handler(target: str | None, namespace: str | None) -> AbstractContextManager[None]:
    """The target of a cluster gets the namespace as its path, for handlers that only know it."""
    chosen = choose_target(target)
    name = choose_namespace(chosen, namespace)
    return exported(with_path(chosen, name), name)


def _route(url: str, value_type: str, secret_file: Path | None, time_limit: float | None) -> Route:
    try:
        from kvorum._programs.cli.patterns.route import CONTENT_TYPES, Route  # noqa: PLC0415 - needs the extra
    except ModuleNotFoundError as error:
        raise InvalidArgument(
            f"a worker with a URL needs {error.name}: run `pip install 'kvorum[http]'`"
        ) from None
    return Route(url, CONTENT_TYPES[value_type], secret_file, time_limit)


def _import(handler: str) -> Callable[[Any], object]:
    """Import a function as `python -m` would: the current directory comes first."""
    module, _, function = handler.partition(":")
    if not all(part.isidentifier() for part in f"{module}.{function}".split(".")):
        raise InvalidArgument(
            f"{handler!r} is not a handler: write module:function, such as shop.tasks:send for the "
            "function send in shop/tasks.py, or a URL that begins with http://"
        )
    if module.endswith(".py") and Path(module).is_file():
        raise InvalidArgument(f"leave out .py: write {module.removesuffix('.py')}:{function}")
    sys.path.insert(0, str(Path.cwd()))
    try:
        pkgutil.resolve_name(f"{module}:")
    except Exception as error:  # noqa: BLE001 - the module is code of the user
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise InvalidArgument(
                f"there is no module {module}: start the worker in the directory of the project, "
                "or set PYTHONPATH"
            ) from None
        traceback.print_exc()
        raise InvalidArgument(f"the import of {module} has failed: see the traceback") from None
    try:
        found: Callable[[Any], object] = pkgutil.resolve_name(handler)
    except AttributeError:
        raise InvalidArgument(f"the module {module} has no function {function}") from None
    return found


def _show_log() -> None:
    """Print tracebacks and the begin of a stop, unless the handler's module has set up logging."""
    logger = logging.getLogger("kvorum.patterns")
    if not logging.getLogger().handlers and not logger.handlers:
        logger.addHandler(logging.StreamHandler())
        logger.setLevel(logging.INFO)
        logger.propagate = False


def _print_line(outcome: Outcome[Any]) -> None:
    line = (
        f"{datetime.now(UTC).astimezone():%H:%M:%S} {outcome.queue} {outcome.id} {outcome.state} "
        f"after {outcome.seconds:.3f} s"
    )
    if outcome.attempt > 1 or outcome.error is not None:
        line += f", attempt {outcome.attempt}"
    if outcome.error is not None:
        line += f": {outcome.error}"
    _write(f"{console.printable(line, keep='')}\n".encode())


def _print_json(outcome: Outcome[Any]) -> None:
    fields = {name: getattr(outcome, name) for name in ("queue", "id", "attempt", "state", "error")}
    _write(json_text.dump_line({**fields, "seconds": round(outcome.seconds, 6)}))


def _write(line: bytes) -> None:
    """Ctrl-C also ends the reader of a pipe, and the worker still has jobs to finish."""
    try:
        console.write(line)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
