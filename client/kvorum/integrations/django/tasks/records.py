"""What is stored about a task.

    queue:PREFIX.QUEUE:...   the jobs of a `Queue`. The value of a job is a `Call`
    PREFIX:QUEUE:JOB         a `Run`: what workers have done with the job. It expires

The ID of a result is QUEUE:JOB. The status is not stored, because a worker that is killed could
not change it. It follows from the state of the job:

    job                  status
    waiting, delayed     READY
    running              RUNNING, which ends at the latest with the lease of the worker
    dead                 FAILED
    none                 SUCCESSFUL if the `Run` says so. Otherwise, the result does not exist

A worker writes a successful `Run` in the transaction that finishes the job.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import UTC, datetime
from traceback import format_exception
from typing import Any, Final, Self

from django import conf
from django.utils import timezone
from django.utils.module_loading import import_string

from kvorum.integrations.django.tasks.framework import (
    InvalidTask,
    TaskError,
    TaskResult,
    TaskResultStatus,
    normalize_json,
    task_backends,
)
from kvorum.integrations.django.tasks.options import options_of
from kvorum.patterns import JobInfo

_MAX_TRACEBACK_CHARACTERS: Final = 50_000
_MAX_PART_CHARACTERS: Final = 5_000
"""The maximum length of each message in an overlong traceback, to leave room for the frames."""


class TaskAborted(Exception):
    """An attempt has ended without a result: by a time limit, a crash, or the end of its worker."""


ABORTED: Final = "kvorum.integrations.django.tasks.TaskAborted"


@dataclass(frozen=True, slots=True)
class Call:
    """A task with its arguments. Times are in the format of ISO 8601."""

    task: str
    """The path from which the task is imported."""
    args: list[Any]
    kwargs: dict[str, Any]
    queue: str
    priority: int
    run_after: str | None
    enqueued_at: str | None
    """None in a schedule."""
    options: dict[str, Any] = field(default_factory=dict)
    """The limits of `task_options`, with times in seconds, and the name of the `group`."""

    @classmethod
    def of(cls, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Self:
        return cls(
            task=task.module_path,
            args=as_json(args),
            kwargs=as_json(kwargs),
            queue=task.queue_name,
            priority=int(task.priority),
            run_after=None if task.run_after is None else task.run_after.isoformat(),
            enqueued_at=now(),
            options=options_of(task).stored(args, kwargs),
        )

    @classmethod
    def read(cls, stored: dict[str, Any]) -> Self:
        """Decode the value of a job. Raise `InvalidTask` if it does not describe a task."""
        try:
            return cls(**_known_fields(cls, stored))
        except TypeError:
            raise InvalidTask("the job is not a task: add tasks with `enqueue`") from None

    def seconds_due(self) -> float:
        """For how long the task could have run. A time without a zone is local."""
        times = filter(None, map(_parse, (self.enqueued_at, self.run_after)))
        time = datetime.now(UTC)
        return min(((time - one.astimezone()).total_seconds() for one in times), default=0.0)


@dataclass(frozen=True, slots=True)
class Run:
    """The attempts to run a task."""

    call: Call
    """A copy, because a finished job is deleted."""
    worker_ids: list[str] = field(default_factory=list)
    errors: list[dict[str, str]] = field(default_factory=list)
    """The fields of each `TaskError`."""
    started_at: str | None = None
    last_attempted_at: str | None = None
    ended_at: str | None = None
    """None until the worker has reported the end of the last attempt."""
    job_errors: list[str] = field(default_factory=list)
    """The errors that the job had when the last attempt began."""
    is_successful: bool = False
    return_value: Any = None
    is_reported: bool = False
    """Whether the last attempt has failed for good, and `task_finished` was sent for it."""

    @classmethod
    def read(cls, stored: dict[str, Any]) -> Self:
        return cls(**{**_known_fields(cls, stored), "call": Call.read(stored["call"])})

    @property
    def is_open(self) -> bool:
        """Whether an attempt has begun, and its worker has not reported its end."""
        return self.started_at is not None and self.ended_at is None

    def started(self, worker: str, job_errors: Sequence[str]) -> Self:
        earlier = self.aborted(job_errors) if self.is_open else self
        time = now()
        return replace(
            earlier,
            worker_ids=[*self.worker_ids, worker],
            started_at=self.started_at or time,
            last_attempted_at=time,
            ended_at=None,
            job_errors=list(job_errors),
            is_reported=False,
        )

    def succeeded(self, value: Any) -> Self:
        return replace(self, ended_at=now(), is_successful=True, return_value=value)

    def failed(self, error: BaseException) -> Self:
        kind, text = type(error), _traceback(error)
        return self._ended(f"{kind.__module__}.{kind.__qualname__}", text, now())

    def completed_from(self, job: JobInfo[Any]) -> Self:
        """Add the end of an attempt that only the job knows of. The job is not running."""
        if self.is_open or (job.state == "dead" and self.ended_at is None):
            return self.aborted(job.errors, job.died_at)
        return self

    def aborted(self, job_errors: Sequence[str], at: datetime | None = None) -> Self:
        """End an attempt that its worker has not reported. The queue may know the reason."""
        is_known = job_errors and list(job_errors) != self.job_errors
        reason = job_errors[-1] if is_known else "the worker has ended during the task"
        return self._ended(ABORTED, f"TaskAborted: {reason}\n", as_text(at) if at else now())

    def _ended(self, kind: str, traceback: str, at: str) -> Self:
        error = {"exception_class_path": kind, "traceback": traceback}
        return replace(self, ended_at=at, errors=[*self.errors, error])

    def result(self, job: str, status: str, backend: str) -> Any:
        """Return the `TaskResult`, also if this code does not have the task."""
        call = self.call
        try:
            task = import_task(call.task)
        except InvalidTask as error:
            task = _missing_task(call, backend, str(error))
        result = TaskResult(
            task=task.using(
                priority=call.priority,
                queue_name=call.queue,
                run_after=_parse(call.run_after),
                backend=backend,
            ),
            id=f"{call.queue}:{job}",
            status=TaskResultStatus(status),
            enqueued_at=_parse(call.enqueued_at),
            started_at=_parse(self.started_at),
            last_attempted_at=_parse(self.last_attempted_at),
            finished_at=_parse(self.ended_at) if status in ("SUCCESSFUL", "FAILED") else None,
            args=call.args,
            kwargs=call.kwargs,
            backend=backend,
            errors=[TaskError(**error) for error in self.errors],
            worker_ids=list(self.worker_ids),
        )
        object.__setattr__(result, "_return_value", self.return_value)  # as Django's backends do
        return result


def _traceback(error: BaseException) -> str:
    parts = format_exception(error)
    if sum(map(len, parts)) > _MAX_TRACEBACK_CHARACTERS:
        parts = [_without_middle(part, _MAX_PART_CHARACTERS) for part in parts]
    text = _without_middle("".join(parts), _MAX_TRACEBACK_CHARACTERS)
    # A lone surrogate, as in the name of a file that is not UTF-8, cannot be stored.
    return text.encode(errors="backslashreplace").decode()


def _without_middle(text: str, characters: int) -> str:
    half = characters // 2
    return text if len(text) <= characters else f"{text[:half]} [...] {text[-half:]}"


def import_task(path: str) -> Any:
    """Return the task with this path. Anything else is refused, so a job can only call tasks."""
    try:
        task = import_string(path)
    except ImportError as error:
        raise InvalidTask(f"the task {path} cannot be imported: {error}") from error
    if getattr(task, "module_path", None) != path:
        raise InvalidTask(f"{path} is not a task: @task must be the first line of its definition")
    return task


def _missing_task(call: Call, backend: str, reason: str) -> Any:
    """Stand in for a task that was renamed or removed, or that only a later deployment has."""

    def missing(*_: object, **__: object) -> None:
        raise InvalidTask(reason)

    missing.__module__, _, missing.__name__ = call.task.rpartition(".")
    missing.__qualname__ = missing.__name__
    return task_backends[backend].task_class(
        func=missing,
        priority=call.priority,
        queue_name=call.queue,
        backend=backend,
        run_after=None,
        takes_context=False,
    )


def as_json(value: Any) -> Any:
    """Return what JSON makes of the value: a tuple becomes a list, and a key becomes text."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))


def now() -> str:
    time: datetime = timezone.now()
    return time.isoformat()


def as_text(time: datetime) -> str:
    """Without `USE_TZ`, Django expects local times without a zone."""
    return (time if conf.settings.USE_TZ else time.astimezone().replace(tzinfo=None)).isoformat()


def _parse(time: str | None) -> datetime | None:
    return None if time is None else datetime.fromisoformat(time)


def _known_fields(kind: type[Call | Run], stored: dict[str, Any]) -> dict[str, Any]:
    """Return the stored fields that this version knows. A later version may write more."""
    return {one.name: stored[one.name] for one in fields(kind) if one.name in stored}
