"""`task_options`: the retries, the time limit, the group and the debouncing of one task."""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.arguments import Id, check_function, check_id

_ATTRIBUTE: Final = "kvorum_options"


@dataclass(frozen=True, slots=True)
class TaskOptions:
    """The arguments of `task_options`."""

    limits: Mapping[str, float] = field(default_factory=dict)
    """Those that the worker needs, with times in seconds."""
    group: Callable[..., Id | None] | None = None
    debounce: Duration | None = None
    max_delay: Duration | None = None
    key: Callable[..., Id] | None = None

    def stored(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options that are stored with a call of the task."""
        group = None if self.group is None else self.group(*args, **kwargs)
        return {**self.limits, **({} if group is None else {"group": check_id("group", group)})}

    def job_key(self, path: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the key of the job of a debounced task. The arguments are valid JSON."""
        same = [args, kwargs] if self.key is None else check_id("key", self.key(*args, **kwargs))
        digest = hashlib.sha256(json.dumps([path, same], sort_keys=True).encode())
        return f"debounce:{digest.hexdigest()[:32]}"


def task_options[F](
    *,
    max_attempts: int | None = None,
    backoff: Duration | None = None,
    time_limit: Duration | None = None,
    group: Callable[..., Id | None] | None = None,
    debounce: Duration | None = None,
    max_delay: Duration | None = None,
    key: Callable[..., Id] | None = None,
) -> Callable[[F], F]:
    """Give a task its own limits, put it into a group, or debounce it.

        @task
        @task_options(max_attempts=5, backoff=30, time_limit=60)
        def send_mail(address): ...

    Times are in seconds, or timedeltas. The limits replace those of the backend and the worker, and
    are stored with each task when it is enqueued. Other backends ignore all of these options.
    Raises `InvalidArgument` for a wrong value.

    Args:
        group: gets the arguments of the task, and returns its group, or None. The tasks of a group
            in one queue run in order, as in `Queue.put`.
        debounce: the task runs when it was not enqueued with the same arguments for this time, as
            in `Queue.debounce`. The results of the replaced calls do not exist any more.
        max_delay: a debounced task is due at the latest this time after the first call.
        key: gets the arguments of a debounced task. Calls with the same result replace each other,
            also if their arguments differ.
    """
    limits: dict[str, float] = {
        name: to_seconds(to_milliseconds(name, time))
        for name, time in (("backoff", backoff), ("time_limit", time_limit))
        if time is not None
    }
    if max_attempts is not None:
        limits["max_attempts"] = check_max_attempts(max_attempts)
    for name, time in ("debounce", debounce), ("max_delay", max_delay):
        if time is not None:
            to_milliseconds(name, time)
    for name, given in ("group", group), ("key", key):
        if given is not None:
            check_function(name, given)
    if debounce is None and (max_delay, key) != (None, None):
        raise InvalidArgument("max_delay and key are for a debounced task: also pass debounce=")
    options = TaskOptions(limits, group, debounce, max_delay, key)

    def decorate(function: F) -> F:
        # Above `@task`, this decorator gets the task instead of its function.
        setattr(getattr(function, "func", function), _ATTRIBUTE, options)
        return function

    return decorate


def options_of(task: Any) -> TaskOptions:
    return getattr(task.func, _ATTRIBUTE, TaskOptions())


def check_max_attempts(max_attempts: int) -> int:
    if type(max_attempts) is not int or max_attempts < 1:
        raise InvalidArgument(f"max_attempts is an int from 1, not {max_attempts!r}")
    return max_attempts
