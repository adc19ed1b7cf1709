"""Runs tasks: the handlers for `Queue.run`. The keys and the statuses are in records.py.

The handlers take the alias of the backend, because Django has one backend object for each thread,
and because a child process gets its handler as a pickle.

`task_finished` is sent once for a task. A success belongs to the transaction that finishes the job.
A failure can be seen by the thread of the task and by its worker, so only the one that sets
`Run.is_reported` sends the signal.
"""

import logging
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from typing import Any, Final

from django import db

from kvorum.durations import to_milliseconds, to_seconds
from kvorum.errors import Conflict, QuotaExceeded, UniqueViolation
from kvorum.integrations.django.project import get_store
from kvorum.integrations.django.tasks.backend import KvorumBackend
from kvorum.integrations.django.tasks.framework import (
    InvalidTask,
    TaskContext,
    signals,
    task_backends,
)
from kvorum.integrations.django.tasks.options import task_options
from kvorum.integrations.django.tasks.records import (
    Call,
    Run,
    TaskAborted,
    as_json,
    as_text,
    import_task,
    now,
)
from kvorum.patterns import FinalError, Postpone, RetryLater
from kvorum.patterns.queue.failures import Failure, escape_traceback
from kvorum.patterns.sync import BlockingJob, Job

LAST_ATTEMPT: Final = "This was the last attempt of the task."
"""A note on the exceptions that `task_finished` has already passed to the logger of Django."""

_logger: Final = logging.getLogger("kvorum.patterns")

_DAY_SECONDS: Final = 24 * 3600.0
_STORE_SECONDS: Final = _DAY_SECONDS
"""How long a worker waits for the store. A call that gives up would let the attempt fail."""
_UNFINISHED_SECONDS: Final = _DAY_SECONDS
"""How long a `Run` is kept at least while its task is not finished."""
_UNKNOWN_SECONDS: Final = _DAY_SECONDS
"""How long a task is left to other workers, if this one cannot import it."""
_MIN_POSTPONEMENT_SECONDS: Final = 2.0
_SLOW_START_SECONDS: Final = 1.0
"""If the start of an attempt has waited for longer, the worker may have lost the job."""

type AnyJob = BlockingJob[Any] | Job[Any]


def option(name: str, default: Any) -> Callable[[Any], Any]:
    """Return a function for `Queue.run` that finds an option of `task_options` in a job."""
    if default is not None:  # A wrong default must end the worker, instead of failing all tasks.
        task_options(**{name: default})

    def of_value(value: Any) -> Any:
        try:
            return Call.read(value).options.get(name, default)
        except InvalidTask:  # The attempt reports this.
            return default

    return of_value


def retry_options(backend: KvorumBackend) -> dict[str, Any]:
    """Return the arguments of `Queue.run` and `Queue.consume` that decide about retries."""
    settings = backend.settings
    return {
        "max_attempts": option("max_attempts", settings.max_attempts),
        "backoff": option("backoff", settings.backoff),
    }


def run_task(alias: str, job: BlockingJob[Any]) -> None:
    """The handler for the queues of tasks."""
    if job.run_id != job.id:  # A program has given a task to `Queue.schedule`.
        enqueue_run(alias, job)
        return
    with _like_a_request():
        attempt_task(task_backends[alias], job)


def enqueue_run(alias: str, job: BlockingJob[Any]) -> None:
    """The handler for a scheduled job: enqueue its task, unless the last run is unfinished."""
    backend: KvorumBackend = task_backends[alias]
    call = replace(Call.read(job.value), run_after=as_text(job.due_at), enqueued_at=now())
    enqueuing = get_store().atomic()
    run = backend.queue(call.queue).put_to(
        enqueuing,
        asdict(call),
        priority=call.priority,
        key=f"schedule:{job.id}",
        group=call.options.get("group"),
    )
    try:
        job.finish(enqueuing, timeout=_STORE_SECONDS)
    except UniqueViolation as error:
        if _cancel_if_renamed(backend, call, error.owner.rpartition(":")[2]):
            enqueue_run(alias, job)
            return
        _logger.warning(
            "the run of %s at %s is left out, because the last run is not finished",
            call.task,
            call.run_after,
        )
        return
    with _like_a_request():
        result = Run(call).result(run, "READY", alias)
        signals.task_enqueued.send_robust(type(backend), task_result=result)


def _cancel_if_renamed(backend: KvorumBackend, call: Call, last_job: str) -> bool:
    """Cancel the last run if its task is gone from the schedule and from the code.

    Otherwise, this run would wait a day for a worker, and block the schedule for that time.
    """
    queue = backend.queue(call.queue)
    last = queue.get(last_job, timeout=_STORE_SECONDS)
    if last is None or (task := Call.read(last.value).task) == call.task:
        return False
    with suppress(InvalidTask):
        import_task(task)
        return False
    if is_cancelled := queue.cancel(last_job, timeout=_STORE_SECONDS):
        _logger.info("a run of %s replaces the waiting run of %s", call.task, task)
    return is_cancelled


def attempt_task(backend: KvorumBackend, job: AnyJob) -> None:
    """Make one attempt. An exception of the task is raised again, so the queue counts it."""
    call, began = Call.read(job.value), time.monotonic()
    _require_task(call)
    key = backend.run_key(call.queue, job.id)

    def start(earlier: Run, revision: int) -> tuple[Run, Run, int]:
        run = earlier.started(f"{socket.gethostname()[:48]}:{os.getpid()}", job.errors)
        return earlier, run, _put_unfinished(backend, key, run, revision)

    try:  # Most tasks have only one attempt, which finds no earlier run.
        earlier, run, revision = start(Run(call), 0)
    except Conflict:
        earlier, revision = _get_run(key, call)
        if earlier.is_successful:  # This worker was paused for longer than its lease.
            return
        earlier, run, revision = start(earlier, revision)

    try:
        if time.monotonic() - began > _SLOW_START_SECONDS and not _has_job(backend, call, job):
            raise Postpone(0, "the lease has expired before the task began")  # noqa: TRY301 - undoes the start
        result = run.result(job.id, "RUNNING", backend.alias)
        signals.task_started.send(type(backend), task_result=result)
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        done = run.succeeded(as_json(result.task.call(*context, *result.args, **result.kwargs)))
        finishing = get_store().atomic().put(key, asdict(done), ttl=backend.settings.result_ttl)
    except BaseException as error:
        if (failure := Failure.of(error)).counts:
            _record_failure(backend, job, run, revision, error)
        else:
            _undo_start(backend, key, earlier, revision, failure.pause_seconds or 0.0)
        raise
    try:
        job.finish(finishing, timeout=_STORE_SECONDS)
    except QuotaExceeded:
        _undo_start(backend, key, earlier, revision)
        raise
    _send_finished(backend, done.result(job.id, "SUCCESSFUL", backend.alias))


def _require_task(call: Call) -> None:
    """Leave a task that this code does not have to the workers of another deployment."""
    try:
        import_task(call.task)
    except InvalidTask as error:
        waited = call.seconds_due()
        if waited > _UNKNOWN_SECONDS:
            raise FinalError(str(error)) from error
        # The pauses grow, because a task that was removed from the code never finds a worker.
        raise Postpone(max(waited / 10, _MIN_POSTPONEMENT_SECONDS), str(error)) from None


def _undo_start(
    backend: KvorumBackend, key: str, earlier: Run, revision: int, pause_seconds: float = 0.0
) -> None:
    """Remove an attempt that does not count from the result of its task."""
    with suppress(Conflict):
        if earlier.started_at is None:  # A deletion works even if the headroom is full.
            get_store().delete(key, revision=revision, timeout=_STORE_SECONDS)
        else:
            _put_unfinished(backend, key, earlier, revision, pause_seconds)


def _record_failure(
    backend: KvorumBackend, job: AnyJob, run: Run, revision: int, error: BaseException
) -> None:
    max_attempts = run.call.options.get("max_attempts", backend.settings.max_attempts)
    is_last = isinstance(error, FinalError) or job.attempt >= max_attempts
    # After a time limit or a stop, this thread no longer decides what becomes of the task.
    done = replace(run.failed(error), is_reported=is_last and _has_job(backend, run.call, job))
    pause = error.seconds if isinstance(error, RetryLater) else 0.0
    # After a conflict, another attempt has begun, or the worker has reported this one. A refusal
    # must not replace the error of the task, because the attempt would not count.
    with suppress(Conflict, QuotaExceeded):
        _put_unfinished(backend, backend.run_key(run.call.queue, job.id), done, revision, pause)
        if done.is_reported:
            _send_finished(backend, done.result(job.id, "FAILED", backend.alias))
            error.add_note(LAST_ATTEMPT)


def report_abort(alias: str, result_id: str, reason: str | None) -> None:
    """Send `task_finished` for a task that is FAILED, if its attempt has not sent it."""
    backend: KvorumBackend = task_backends[alias]
    queue, _, job_id = result_id.partition(":")
    key = backend.run_key(queue, job_id)
    while True:
        job = backend.queue(queue).get(job_id, timeout=_STORE_SECONDS)
        if job is None or job.state != "dead":
            return
        try:
            run, revision = _get_run(key, Call.read(job.value))
        except InvalidTask:
            return
        if run.is_reported or run.is_successful:
            return
        run = replace(run.completed_from(job), is_reported=True)
        with suppress(Conflict):
            _put_unfinished(backend, key, run, revision)
            break
    with _like_a_request():
        try:  # Receivers log the current exception.
            raise TaskAborted(reason)  # noqa: TRY301 - see above
        except TaskAborted:
            _send_finished(backend, run.result(job_id, "FAILED", alias))


def _has_job(backend: KvorumBackend, call: Call, job: AnyJob) -> bool:
    """Whether this attempt still has the lease of its job."""
    stored = backend.queue(call.queue).get(job.id, timeout=_STORE_SECONDS)
    return stored is not None and (stored.state, stored.attempts) == ("running", job.attempt)


def _get_run(key: str, call: Call) -> tuple[Run, int]:
    """Return the run with its revision, which is 0 if no attempt has begun."""
    entry = get_store().get(key, timeout=_STORE_SECONDS)
    return (Run(call), 0) if entry is None else (Run.read(entry.value), entry.revision)


def _put_unfinished(
    backend: KvorumBackend, key: str, run: Run, revision: int, pause_seconds: float = 0.0
) -> int:
    """Store the run of an unfinished task, and return its new revision.

    Raises `Conflict` if the stored run has another `revision`.
    """
    result_seconds = to_seconds(to_milliseconds("result_ttl", backend.settings.result_ttl))
    ttl = max(result_seconds, _UNFINISHED_SECONDS + pause_seconds)
    writing = get_store().atomic().check(key, revision=revision).put(key, asdict(run), ttl=ttl)
    return writing.use_headroom().commit(timeout=_STORE_SECONDS).revision


def _send_finished(backend: KvorumBackend, result: Any) -> None:
    """Send `task_finished`. An error of a receiver is only logged, as the outcome is stored."""
    signals.logger.addFilter(escape_traceback)  # Here, it also reaches child processes.
    signals.task_finished.send_robust(type(backend), task_result=result)


@contextmanager
def _like_a_request() -> Iterator[None]:
    """Close connections to databases that are broken, or older than `CONN_MAX_AGE`."""
    db.reset_queries()
    db.close_old_connections()
    try:
        yield
    finally:
        db.close_old_connections()
