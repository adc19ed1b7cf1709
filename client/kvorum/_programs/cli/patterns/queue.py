"""`kvorum queue`: shows queues and their jobs, and changes jobs and schedules."""

import difflib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvorum import limits
from kvorum._programs.cli.patterns import queue_view as view
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli.patterns.partitions import choose_partition, require_own_keys
from kvorum._programs.cli_base import completion, console, infer_value
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.partitions import ForeignOption
from kvorum._programs.cli_base.store import with_store
from kvorum.entry import UpTo
from kvorum.errors import Conflict, DecodeError, InvalidArgument, PermissionDenied, UniqueViolation
from kvorum.patterns import JobInfo, JobPage, JobState, Queue, QueueStatistics, queue_names
from kvorum.patterns.pattern_search import Place, count_jobs, find_queues, needs_partition
from kvorum.patterns.queue.group_listing import is_group_paused

if TYPE_CHECKING:
    from kvorum import KV

_COMPLETED_JOBS: Final = 50

app = typer.Typer(help="Show job queues, manage their jobs, and run workers.", no_args_is_help=True)


async def _find_queues(kv: KV, _: typer.Context, beginning: str) -> list[str]:
    return sorted({place.name for place in await find_queues(kv, beginning)})


async def _find_dead_jobs(kv: KV, ctx: typer.Context, beginning: str) -> list[str]:
    # The cursor of dead jobs is an ID, so the page begins with the first match.
    queue = Queue(kv, ctx.params.get("name") or "")
    page = await queue.jobs("dead", limit=_COMPLETED_JOBS, cursor=beginning or None)
    return [job.id for job in page.jobs]


def _parse_time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text.strip()).astimezone()
    except ValueError, OverflowError:
        raise typer.BadParameter(
            f"{text!r} is not a time: write '2030-01-31 09:30', or 2030-01-31T09:30+01:00"
        ) from None


QueueArgument = Annotated[
    str,
    typer.Argument(
        help="The name of the queue.", autocompletion=completion.from_store(_find_queues)
    ),
]
GroupArgument = Annotated[str, typer.Argument(help="The name of the group.")]
JobsArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="ID",
        help="The IDs of the jobs.",
        autocompletion=completion.from_store(_find_dead_jobs),
    ),
]


@app.command("list")
def list_(
    prefix: Annotated[str, typer.Argument(help="Only queues whose names begin with this.")] = "",
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """List the queues that have jobs, and count their jobs.

    "oldest" is the time for which the oldest waiting job has waited. If it grows, the queue has too
    few workers. The exit status is 1 if a queue is left out because it has a damaged key.
    """

    async def work(kv: KV) -> None:
        try:
            places = await find_queues(kv, prefix)
        except PermissionDenied as error:
            raise PermissionDenied(
                f"{error}. To see a queue that you may read, run `kvorum queue status NAME`"
            ) from None
        found = [(place, await count_jobs(place)) for place in places]
        counts = [(place, one) for place, one in found if isinstance(one, QueueStatistics)]
        if as_json:
            print_json({"queues": [view.describe_queue(*item) for item in counts]})
        elif counts:
            view.print_queues(counts)
        elif not places:
            console.hint(f"no queue {f'that begins with {prefix!r} ' if prefix else ''}has jobs")
        for place, result in found:
            if isinstance(result, DecodeError):
                console.print_error(f"{view.label(place)}: {result}")
        if len(counts) < len(places):
            raise typer.Exit(FAILED)

    with_store(target, namespace, timeout, work)


@app.command()
def status(
    name: QueueArgument,
    id: Annotated[
        str | None,
        typer.Argument(
            help="Show this job with its value and its errors.",
            autocompletion=completion.from_store(_find_dead_jobs),
        ),
    ] = None,
    *,
    limit: Annotated[
        int,
        typer.Option("--limit", "-n", metavar="N", min=0, help="The jobs to show of each state."),
    ] = 10,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show a queue and its first jobs, or one job.

    The lists contain the largest and the paused groups, running jobs with their workers, waiting
    jobs, and delayed jobs. The exit status is 1 if there is no job with the ID.
    """

    async def show_job(place: Place, id: str) -> None:
        job = await Queue(place.kv, name).get(id)
        if job is None:
            console.hint(await _explain_empty(place) or _no_job(name, id))
            raise typer.Exit(FAILED)
        if as_json:
            print_json(view.describe_job(job, with_value=True))
        else:
            is_paused = job.group is not None and await is_group_paused(place.kv, name, job.group)
            view.print_job(job, is_paused=is_paused)

    async def show_queue(place: Place) -> None:
        queue = Queue(place.kv, name)
        counts = await queue.statistics()
        states: tuple[JobState, ...] = ("running", "waiting", "delayed")
        if as_json:
            jobs = [
                view.describe_job(job)
                for state in states
                async for job in _jobs(partial(queue.jobs, state), limit)
            ]
            print_json({**view.describe_queue(place, counts), "jobs": jobs})
        else:
            view.print_queues([(place, counts)])
            view.print_groups(counts, limit)
            for state in states:
                rows = [view.row(job) async for job in _jobs(partial(queue.jobs, state), limit)]
                view.print_section(state, rows, getattr(counts, state))
            if counts.dead:
                console.hint(f"\n{view.command('dead', name)} shows the dead jobs")
        if explanation := await _explain_empty(place):
            console.hint(explanation)

    async def work(kv: KV) -> None:
        place = await _place(kv, name, only_reads=True)
        await (show_queue(place) if id is None else show_job(place, id))

    with_store(target, namespace, timeout, work)


@app.command()
def put(
    name: QueueArgument,
    value: Annotated[str, typer.Argument(help="The value of the job. `-` reads stdin.")],
    *,
    as_text: infer_value.TextOption = False,
    as_bytes: infer_value.BytesOption = False,
    delay: Annotated[
        float | None,
        typer.Option(parser=seconds(), metavar=METAVAR, help="Run the job after 90, 5m, 7d."),
    ] = None,
    at: Annotated[
        datetime | None,
        typer.Option(
            parser=_parse_time,
            metavar="DATE",
            help="Run the job at '2030-01-31 09:30'. Without an offset, this is local time.",
        ),
    ] = None,
    priority: Annotated[int, typer.Option(metavar="N", help="Higher priorities run first.")] = 0,
    key: Annotated[
        str | None, typer.Option(help="Add nothing if a job has this key, and print its ID.")
    ] = None,
    group: Annotated[
        str | None, typer.Option(help="Run the job after the earlier ones of this group.")
    ] = None,
    foreign: ForeignOption = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Add a job, and print its ID.

    The value is read like that of `kvorum put`: JSON is stored as JSON, and any other text as a
    JSON string.
    """
    if delay is not None and at is not None:
        raise typer.BadParameter("give --delay or --at, not both")
    data = infer_value.read_argument(value, "the job", as_text=as_text, as_bytes=as_bytes)

    async def work(kv: KV) -> None:
        queue = await _for_new_jobs(kv, name, foreign=foreign)
        similar = None if await _has_jobs(kv, name) else await _similar(kv, name, cutoff=0.8)
        job = await queue.put(data, delay=delay, at=at, priority=priority, key=key, group=group)
        if as_json:
            print_json({"id": job})
        else:
            print(job)
        if similar:
            console.hint(f"this is the only job of the queue {name!r}: did you mean {similar!r}?")

    with_store(target, namespace, timeout, work, create=True)


@app.command()
def dead(
    name: QueueArgument,
    *,
    search: Annotated[
        str,
        typer.Option(metavar="TEXT", help="Only jobs whose value, errors, key or ID contain this."),
    ] = "",
    limit: Annotated[
        int, typer.Option("--limit", "-n", metavar="N", min=1, help="The maximum number of jobs.")
    ] = 20,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """List the jobs that have failed too often, the newest first, each with its last error.

    `kvorum queue status NAME ID` shows the whole value and the earlier errors. With --json, each
    job is one line, which also has them.
    """

    async def work(kv: KV) -> None:
        place, shown = await _place(kv, name, only_reads=True), 0
        async for job in _jobs(partial(Queue(place.kv, name).search_dead, search), limit + 1):
            if shown == limit:
                console.hint("there are more dead jobs: raise --limit")
            elif as_json:
                print_json(view.describe_job(job, with_value=True))
            else:
                view.print_dead_job(job)
            shown += 1
        if not shown:
            matching = f" that contain {search!r}" if search else ""
            console.hint(await _explain_empty(place) or _no_dead_jobs(name) + matching)

    with_store(target, namespace, timeout, work)


@app.command()
def retry(
    name: QueueArgument,
    ids: JobsArgument = None,
    *,
    every: Annotated[bool, typer.Option("--all", help="Retry all dead jobs.")] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Let workers take dead jobs again.

    Their attempts are counted from 0. A job stays dead while another job has its key. The exit
    status is 1 if one of the jobs was not retried. If --all is interrupted, run it again.
    """
    if bool(ids) == every:
        raise typer.BadParameter("give the IDs of dead jobs, or --all")

    async def work(queue: Queue[object]) -> tuple[int, list[str]]:
        if ids:
            return await _each(ids, queue.retry, lambda job: _no_job(name, job, "dead job"))
        with view.progress("retrying") as show:
            result = await queue.retry_dead(on_progress=show)
        refused = f"{view.jobs(result.refused)} not retried, because other jobs have the same keys"
        return result.retried, [refused] if result.refused else []

    _change(
        name, "retried", work, as_json=as_json, target=target, namespace=namespace, timeout=timeout
    )


@app.command()
def delete(
    name: QueueArgument,
    ids: JobsArgument = None,
    *,
    every: Annotated[bool, typer.Option("--all-dead", help="Delete all dead jobs.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Also delete a dead job that was retried.")
    ] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Delete jobs in any state, or all dead jobs.

    If somebody has retried a dead job, it is deleted only with --force, because you may still think
    that it is dead. Deleting a scheduled job ends its schedule. The worker of a running job is not
    interrupted. The exit status is 1 if one of the jobs was not deleted. If --all-dead is
    interrupted, run it again.
    """
    if bool(ids) == every:
        raise typer.BadParameter("give the IDs of jobs, or --all-dead")

    async def work(queue: Queue[object]) -> tuple[int, list[str]]:
        if ids:
            delete_job = queue.delete if force else partial(_delete_unless_retried, queue)
            return await _each(ids, delete_job, lambda job: _no_job(name, job))
        with view.progress("deleting") as show:
            return await queue.delete_dead(on_progress=show), []

    _change(
        name, "deleted", work, as_json=as_json, target=target, namespace=namespace, timeout=timeout
    )


@app.command()
def cancel(
    name: QueueArgument,
    ids: Annotated[list[str], typer.Argument(metavar="ID", help="The IDs of the jobs.")],
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Delete jobs that are waiting or delayed, so that they do not run.

    The exit status is 1 if one of the jobs is running, dead or gone.
    """

    def missing(job: str) -> str:
        return f"the job {job!r} was not cancelled: a worker has taken it, or it is dead or gone"

    async def work(queue: Queue[object]) -> tuple[int, list[str]]:
        async def cancel_one(id: str) -> bool:  # The error of `cancel` is for programs.
            return await queue.get(id) is not None and await queue.cancel(id)

        return await _each(ids, cancel_one, missing)

    _change(
        name,
        "cancelled",
        work,
        as_json=as_json,
        target=target,
        namespace=namespace,
        timeout=timeout,
    )


@app.command()
def purge(
    name: QueueArgument,
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Delete all waiting and delayed jobs.

    Running, scheduled and dead jobs stay. If the command is interrupted, run it again.
    """

    async def work(kv: KV) -> None:
        place = await _place(kv, name)
        count = await Queue(place.kv, name).purge()
        if as_json:
            print_json({"deleted": count})
        else:
            print(f"deleted {view.jobs(count)}")
        if not count and (explanation := await _explain_empty(place)):
            console.hint(explanation)

    with_store(target, namespace, timeout, work)


@app.command()
def pause(
    name: QueueArgument,
    group: GroupArgument,
    *,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Let workers take no job of a group. Its running jobs go on."""

    async def work(kv: KV) -> None:
        place = await _place(kv, name)
        explanation = await _explain_empty(place)
        await Queue(place.kv, name).pause(group)
        print(f"the group {group!r} is paused")
        if explanation:
            console.hint(explanation)

    with_store(target, namespace, timeout, work)


@app.command()
def resume(
    name: QueueArgument,
    group: GroupArgument,
    *,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Let the jobs of a paused group run again. The exit status is 1 if it was not paused."""

    async def work(kv: KV) -> None:
        if not await Queue((await _place(kv, name)).kv, name).resume(group):
            status = view.command("status", name)
            console.hint(f"the group {group!r} is not paused: {status} shows the paused groups")
            raise typer.Exit(FAILED)
        print(f"the group {group!r} is resumed")

    with_store(target, namespace, timeout, work)


@app.command()
def schedule(
    name: QueueArgument,
    key: Annotated[str, typer.Argument(help="The name of the schedule.")],
    value: Annotated[str, typer.Argument(help="The value of the job. `-` reads stdin.")],
    *,
    cron: Annotated[
        str | None, typer.Option(metavar="TIMES", help="Run the job at '30 9 * * MON', @daily.")
    ] = None,
    timezone: Annotated[
        str | None, typer.Option(metavar="ZONE", help="The zone of --cron, if it is not UTC.")
    ] = None,
    every: Annotated[
        float | None,
        typer.Option(parser=seconds(), metavar=METAVAR, help="Run the job every 90, 5m, 1d."),
    ] = None,
    as_text: infer_value.TextOption = False,
    as_bytes: infer_value.BytesOption = False,
    foreign: ForeignOption = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Add a job that runs again and again, and print its ID.

    Each deploy may repeat the command. With the same key, it replaces the value and the times.
    """
    if (cron is None) == (every is None):
        raise typer.BadParameter("give either --cron or --every")
    data = infer_value.read_argument(value, "the job", as_text=as_text, as_bytes=as_bytes)

    async def work(kv: KV) -> None:
        queue = await _for_new_jobs(kv, name, foreign=foreign)
        job = await queue.schedule(key, data, every=every, cron=cron, timezone=timezone)
        if as_json:
            print_json({"id": job})
        else:
            print(job)

    with_store(target, namespace, timeout, work, create=True)


@app.command()
def schedules(
    name: QueueArgument,
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """List the scheduled jobs, with the times of their next runs."""

    async def work(kv: KV) -> None:
        place = await _place(kv, name, only_reads=True)
        found = await Queue(place.kv, name).schedules()
        if as_json:
            print_json({"schedules": [view.describe_job(job, with_value=True) for job in found]})
        elif found:
            view.print_schedules(found)
        else:
            console.hint(await _explain_empty(place) or f"the queue {name!r} has no schedules")

    with_store(target, namespace, timeout, work)


@app.command()
def unschedule(
    name: QueueArgument,
    keys: Annotated[list[str], typer.Argument(metavar="KEY", help="The keys of the schedules.")],
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """End schedules. A run that has begun is not interrupted.

    A program that calls `schedule` at its start adds the schedule again. The exit status is 1 if
    one of the keys has no schedule.
    """

    def missing(key: str) -> str:
        return f"there is no schedule {key!r}: {view.command('schedules', name)} lists them"

    async def work(queue: Queue[object]) -> tuple[int, list[str]]:
        return await _each(keys, queue.unschedule, missing)

    _change(
        name,
        "unscheduled",
        work,
        as_json=as_json,
        target=target,
        namespace=namespace,
        timeout=timeout,
    )


async def _place(kv: KV, name: str, *, only_reads: bool = False) -> Place:
    """Return the store of the queue. A name without a hash tag is searched in all partitions."""
    if await needs_partition(kv, name) and (found := await find_queues(kv, f"{name}:")):
        return choose_partition(found, f"the queue {name!r}", only_reads=only_reads)
    return Place(kv, name)


async def _for_new_jobs(kv: KV, name: str, *, foreign: bool) -> Queue[bytes]:
    queue = Queue((await _place(kv, name)).kv, name, type="bytes")
    if not foreign:
        await require_own_keys(kv, "queue", name)
    return queue


def _change(
    name: str,
    verb: str,
    work: Callable[[Queue[object]], Awaitable[tuple[int, list[str]]]],
    *,
    as_json: bool,
    target: str | None,
    namespace: str | None,
    timeout: float,
) -> None:
    """Run `work`, which returns the number of changed jobs, and why others were not changed."""

    async def change(kv: KV) -> None:
        place = await _place(kv, name)
        count, problems = await work(Queue(place.kv, name))
        if as_json:
            print_json({verb: count})
        elif count:
            print(f"{verb} {view.jobs(count)}")
        if not count and (explanation := await _explain_empty(place)):
            console.hint(explanation)
        elif problems or not count:
            console.hint("\n".join(problems) or _no_dead_jobs(name))
        if problems:
            raise typer.Exit(FAILED)

    with_store(target, namespace, timeout, change)


async def _each(
    ids: list[str], change: Callable[[str], Awaitable[bool]], missing: Callable[[str], str]
) -> tuple[int, list[str]]:
    """Change each job, also after one that could not be changed."""
    distinct, problems = dict.fromkeys(ids), []
    for job in distinct:
        try:
            if not await change(job):
                problems.append(missing(job))
        except (InvalidArgument, UniqueViolation) as error:
            problems.append(str(error))
    return len(distinct) - len(problems), problems


async def _delete_unless_retried(queue: Queue[object], id: str) -> bool:
    while job := await queue.get(id):
        # A retry keeps the errors, and counts the attempts from 0. A scheduled job is never dead.
        ended_attempts = job.attempts - (job.state == "running")
        if job.state != "dead" and not job.schedule and len(job.errors) > ended_attempts:
            raise InvalidArgument(
                f"the job {id!r} was not deleted, because it was retried and is {job.state}: give"
                " --force to delete it anyway"
            )
        with suppress(Conflict):
            return await queue.delete(id, revision=job.revision)
    return False


async def _jobs(
    read: Callable[..., Awaitable[JobPage[object]]], limit: int
) -> AsyncIterator[JobInfo[object]]:
    """Iterate over the first jobs. Only one page is in memory, because values can be large."""
    cursor = None
    while limit > 0:
        page = await read(limit=UpTo(min(limit, limits.DEFAULT_PAGE_RECORDS)), cursor=cursor)
        for key in page.damaged:
            console.hint(f"a job is left out, because {key!r} is damaged")
        for job in page.jobs:
            yield job
        limit -= len(page.jobs)
        if (cursor := page.cursor) is None:
            return


async def _has_jobs(kv: KV, name: str) -> bool:
    return bool(await queue_names(kv, f"{name}:"))


async def _similar(kv: KV, name: str, cutoff: float = 0.6) -> str | None:
    """Return the name of another queue that the user may have meant."""
    with suppress(PermissionDenied):
        others = [place.name for place in await find_queues(kv) if place.name != name]
        names = {other.casefold(): other for other in others}
        for match in difflib.get_close_matches(name.casefold(), names, 1, cutoff):
            return names[match]
    return None


async def _explain_empty(place: Place) -> str | None:
    """Return a hint if the queue has no jobs. The store cannot tell it from a misspelled name."""
    kv, name = place.kv, place.name
    if await _has_jobs(kv, name):
        return None
    if similar := await _similar(kv, name):
        return f"the queue {name!r} has no jobs: did you mean {similar!r}?"
    return (
        f"the queue {name!r} has no jobs, or its name is misspelled: `kvorum queue list` shows the"
        " queues that have jobs"
    )


def _no_job(name: str, id: str, kind: str = "job") -> str:
    return f"the queue {name!r} has no {kind} {id!r}: {view.command('dead', name)} shows dead jobs"


def _no_dead_jobs(name: str) -> str:
    return f"the queue {name!r} has no dead jobs"
