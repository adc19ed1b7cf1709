"""The page "Queues": all queues, the jobs of one queue or group, and one job."""

import difflib
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, get_args

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import KV, limits
from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.console import text
from kvorum._programs.console.context import (
    Form,
    begin_steps,
    console_of,
    form_of,
    redirect,
    render,
    url,
)
from kvorum._programs.console.formats import counted
from kvorum._programs.console.pages.addresses import number_in
from kvorum.entry import UpTo
from kvorum.errors import Conflict, PermissionDenied, UniqueViolation
from kvorum.patterns import GroupStatistics, JobInfo, JobState, Queue, QueueStatistics
from kvorum.patterns.pattern_search import count_jobs, find_queues
from kvorum.patterns.queue.group_listing import is_group_paused, read_group

PAGE_QUEUES: Final = 50
PAGE_JOBS: Final = 25
PAGE_PAUSED_GROUPS: Final = 50
FIRST_GROUPS: Final = 3
"""So many of the largest groups, and of the other paused ones, are shown above the jobs."""

_STORED_ERROR_CHARACTERS: Final = 500
"""A queue cuts longer errors."""
_STATES: Final[tuple[JobState, ...]] = get_args(JobState)
_COUNTED_PER_SECOND: Final = 5_000
_READ_BYTES_PER_SECOND: Final = limits.MIB
"""With `_COUNTED_PER_SECOND`: the load that an open page may cause. The store reads the key of
each job to count it, and the value of each job in the list."""


async def show_queues(request: Request) -> Response:
    try:
        places = await find_queues(console_of(request).kv)
    except PermissionDenied:
        return render(request, "queues.html", status=403, queues=None)
    after = text.parse_name(request.query_params.get("after", ""))
    # Queues with the same name in several partitions are on one page.
    following = sorted({place.name for place in places if place.name > after})
    shown = [place for place in places if place.name in following[:PAGE_QUEUES]]
    counts = await gather_or_cancel(map(count_jobs, shown))
    return render(
        request,
        "queues.html",
        queues=list(zip(shown, counts, strict=True)),
        after=after,
        has_more=len(following) > PAGE_QUEUES,
        interval=_interval(one for one in counts if isinstance(one, QueueStatistics)),
    )


async def show_jobs(request: Request) -> Response:
    kv, query = console_of(request).kv, request.query_params
    name, cursor = text.parse_name(query.get("name", "")), query.get("cursor")
    if query.get("group"):
        return await _show_group(request, name, text.parse_name(query["group"]))
    state = next((state for state in _STATES if state == query.get("state", "waiting")), None)
    if state is None:
        raise HTTPException(404, f"The states of a job are {', '.join(_STATES)}.")
    queue = Queue(kv, name)
    counts = await queue.statistics()
    search = query.get("search", "").strip() if state == "dead" else ""
    if state == "dead":
        page = await queue.search_dead(search, limit=UpTo(PAGE_JOBS), cursor=cursor)
    else:
        page = await queue.jobs(state, limit=UpTo(PAGE_JOBS), cursor=cursor)
    first_groups, more_groups = _groups(counts)
    return render(
        request,
        "queue_jobs.html",
        name=name,
        state=state,
        states=_STATES,
        place=_place(query) | {"search": search},
        counts=counts,
        page=page,
        first_groups=first_groups,
        more_groups=more_groups,
        paused={group.name for group in counts.paused_groups},
        is_empty=not _total(counts),
        similar=[] if _total(counts) else await _similar(kv, name),
        interval=_interval([counts], page.jobs),
    )


def _groups(counts: QueueStatistics) -> tuple[list[GroupStatistics], list[GroupStatistics]]:
    """Return the groups that are visible at once, and those that appear after a click."""
    largest = counts.largest_groups[:FIRST_GROUPS]
    paused = [group for group in counts.paused_groups if group not in largest]
    first = [*largest, *paused[:FIRST_GROUPS]]
    more = dict.fromkeys([*counts.largest_groups, *paused[:PAGE_PAUSED_GROUPS]])
    return first, [group for group in more if group not in first]


async def _show_group(request: Request, name: str, group: str) -> Response:
    # A typed name can contain a secret, which the links of the page leave out.
    place = _place(request.query_params) | {"group": text.address(group)}
    found = await read_group(console_of(request).kv, name, group, PAGE_JOBS, place["cursor"])
    return render(
        request,
        "queue_group.html",
        name=name,
        group=group,
        found=found,
        place=place,
        interval=_interval([], found.page.jobs) + found.behind // _COUNTED_PER_SECOND,
    )


async def show_job(request: Request) -> Response:
    kv, query = console_of(request).kv, request.query_params
    name = text.parse_name(query.get("name", ""))
    job = await Queue(kv, name).get(text.parse_name(query.get("id", "")))
    interval = _interval([], [] if job is None else [job])
    secret = ""
    if job is not None:
        secret = text.secret_of(name, job.data, *job.errors, job.traceback or "")
        secret = secret or text.secret_name(job.key or "") or text.hidden_part(job.group or "")
    return render(
        request,
        "queue_job.html",
        status=404 if job is None else 200,
        name=name,
        job=job,
        interval=interval,
        is_paused=job and job.group and await is_group_paused(kv, name, job.group),
        place=_place(query),
        reveal="reveal" in query,
        secret=secret,
        error_characters=_STORED_ERROR_CHARACTERS,
    )


async def retry(request: Request) -> Response:
    queue, form, back = await _read_form(request)
    job, revision = text.parse_name(form["id"]), number_in(form, "revision")
    try:
        if await queue.retry(job, revision=revision):
            return redirect(request, back, f"The job {text.label(job)} waits for a worker again.")
    except Conflict:
        return _show_change(request, form, job)
    except UniqueViolation as error:
        message = (
            f"The job stays dead, because the job {error.owner.rpartition(':')[2]} has its key."
        )
        return redirect(request, back, message, "warn")
    return redirect(request, back, f"The job {text.label(job)} is no longer dead.", "warn")


async def delete(request: Request) -> Response:
    queue, form, back = await _read_form(request)
    job, revision = text.parse_name(form["id"]), number_in(form, "revision")
    now = await queue.get(job)
    if now is not None and now.state != form["state"]:
        return _show_change(request, form, job)
    is_waiting = now is not None and now.state in ("waiting", "delayed") and not now.schedule
    try:
        if is_waiting and await queue.cancel(job, revision=revision):
            return redirect(request, back, f"The job {text.label(job)} was deleted.")
        # A job whose worker has died is waiting, but cannot be cancelled.
        if is_waiting and (now := await queue.get(job)) is not None and now.state == "running":
            return _show_change(request, form, job)
        if await queue.delete(job, revision=revision):
            return redirect(request, back, f"The job {text.label(job)} was deleted.")
    except Conflict:
        return _show_change(request, form, job)
    return redirect(request, back, f"The job {text.label(job)} no longer exists.", "warn")


async def retry_dead(request: Request) -> Response:
    queue, form, back = await _read_form(request)
    begin_steps(request)
    result = await queue.retry_dead(until=number_in(form, "revision"))
    message = f"Retried {counted(result.retried, 'dead job')}."
    if result.refused:
        message += f" Left {counted(result.refused, 'job')} dead, because other jobs have the keys."
    return redirect(request, back, message, "warn" if result.refused else "good")


async def delete_dead(request: Request) -> Response:
    queue, form, back = await _read_form(request)
    begin_steps(request)
    deleted = await queue.delete_dead(until=number_in(form, "revision"))
    message = f"Deleted {counted(deleted, 'dead job')}."
    if left := (await queue.statistics()).dead:
        message += f" Kept {counted(left, 'job')} that died after the page was shown."
    return redirect(request, back, message, "warn" if left else "good")


async def pause(request: Request) -> Response:
    queue, form, back = await _read_form(request)
    await queue.pause(group := text.parse_name(form["chosen"]))
    return redirect(request, back, f"The group {text.label(group)} is paused. Running jobs go on.")


async def resume(request: Request) -> Response:
    queue, form, back = await _read_form(request)
    await queue.resume(group := text.parse_name(form["chosen"]))
    return redirect(request, back, f"The group {text.label(group)} is resumed.")


async def _read_form(request: Request) -> tuple[Queue[Any], Form, str]:
    """Return the queue, the form, and the address of the list to return to."""
    form = await form_of(request)
    queue = Queue(console_of(request).kv, text.parse_name(form["name"]))
    return queue, form, url("/queues/jobs", name=form["name"], state=form["state"], **_place(form))


def _place(fields: QueryParams) -> dict[str, str]:
    """Return the page, the search and the group of a list. `names` reveals the names of groups."""
    return {name: fields.get(name, "") for name in ("cursor", "search", "group", "names")}


def _show_change(request: Request, form: Form, job: str) -> Response:
    address = url(
        "/queues/job", name=form["name"], id=text.address(job), state=form["state"], **_place(form)
    )
    return redirect(request, address, "Nothing was done, because the job has changed.", "warn")


async def _similar(kv: KV, name: str) -> list[str]:
    """Return the queues that the user may have meant."""
    with suppress(PermissionDenied):
        names = {place.name for place in await find_queues(kv)}
        return difflib.get_close_matches(name, names - {name})
    return []


def _total(counts: QueueStatistics) -> int:
    return counts.waiting + counts.delayed + counts.running + counts.dead


def _interval(queues: Iterable[QueueStatistics], jobs: Iterable[JobInfo[Any]] = ()) -> int:
    """Return the seconds that a page has to wait between two refreshes."""
    size = sum(len(job.data) for job in jobs)
    return sum(map(_total, queues)) // _COUNTED_PER_SECOND + size // _READ_BYTES_PER_SECOND


routes = [
    Route("/queues", show_queues),
    Route("/queues/jobs", show_jobs),
    Route("/queues/job", show_job),
    Route("/queues/retry", retry, methods=["POST"]),
    Route("/queues/delete", delete, methods=["POST"]),
    Route("/queues/pause", pause, methods=["POST"]),
    Route("/queues/resume", resume, methods=["POST"]),
    Route("/queues/retry-dead", retry_dead, methods=["POST"]),
    Route("/queues/delete-dead", delete_dead, methods=["POST"]),
]
