"""`task_options`: the retries and the time limit of one task."""

from collections.abc import Callable
from typing import Any, Final

from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument

_ATTRIBUTE: Final = "kvorum_options"


def task_options[F](
    *,
    max_attempts: int | None = None,
    backoff: Duration | None = None,
    time_limit: Duration | None = None,
) -> Callable[[F], F]:
    """Give a task its own limits, in place of those of the backend and the worker.

        @task
        @task_options(max_attempts=5, backoff=30, time_limit=60)
        def send_mail(address): ...

    Times are in seconds, or timedeltas. The limits are stored with each task when it is enqueued.
    Other backends ignore them. Raises `InvalidArgument` for a wrong value.
    """
    options: dict[str, float] = {
        name: to_seconds(to_milliseconds(name, time))
        for name, time in (("backoff", backoff), ("time_limit", time_limit))
        if time is not None
    }
    if max_attempts is not None:
        options["max_attempts"] = check_max_attempts(max_attempts)

    def decorate(function: F) -> F:
        # Above `@task`, this decorator gets the task instead of its function.
        setattr(getattr(function, "func", function), _ATTRIBUTE, options)
        return function

    return decorate


def options_of(task: Any) -> dict[str, float]:
    """Return the arguments of `task_options` for this task, with times in seconds."""
    return getattr(task.func, _ATTRIBUTE, {})


def check_max_attempts(max_attempts: int) -> int:
    if type(max_attempts) is not int or max_attempts < 1:
        raise InvalidArgument(f"max_attempts is an int from 1, not {max_attempts!r}")
    return max_attempts
