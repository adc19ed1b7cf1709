"""The periodic tasks that the option `schedules` of a backend declares."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from django import conf
from django.core.exceptions import ImproperlyConfigured

from kvorum.durations import to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument
from kvorum.integrations.django.tasks.framework import InvalidTask
from kvorum.integrations.django.tasks.records import Call, import_task
from kvorum.patterns.queue.schedules import Cron, schedule_of
from kvorum.patterns.shared.arguments import check_text, check_type

_KEYS: Final = ("task", "args", "kwargs", "every", "cron", "timezone")


@dataclass(frozen=True, slots=True)
class PeriodicTask:
    alias: str
    call: Call
    times: dict[str, Any]
    """The arguments of `Queue.schedule` that say when the task runs."""

    @property
    def value(self) -> dict[str, Any]:
        """The value of the scheduled job. It has the times too, so it shows every change."""
        return {**asdict(self.call), "times": self.times}


def read_schedules(alias: str, option: Mapping[str, Any]) -> dict[str, PeriodicTask]:
    """Import the tasks, and check the option. Raises `ImproperlyConfigured`."""
    schedules = {}
    for name, declared in option.items():
        try:
            schedules[check_text("the name of a schedule", name)] = _read(alias, declared)
        except (InvalidTask, TypeError, ValueError) as error:
            where = f"TASKS[{alias!r}]['OPTIONS']['schedules'][{name!r}]"
            raise ImproperlyConfigured(f"{where}: {error}") from error
    return schedules


def _read(alias: str, declared: Mapping[str, Any]) -> PeriodicTask:
    for key in check_type("a schedule", declared, Mapping, "a dict"):
        if key not in _KEYS:
            raise InvalidArgument(f"the key {key!r} is unknown: use {', '.join(_KEYS)}")
    path: Any = declared.get("task")
    check_type("task", path, str, 'a path such as "shop.tasks.clean_up"')
    call = Call.of(
        import_task(path).using(backend=alias),
        check_type("args", declared.get("args", []), (list, tuple), "a list"),
        check_type("kwargs", declared.get("kwargs", {}), dict, "a dict"),
    )
    every, cron = declared.get("every"), declared.get("cron")
    zone = declared.get("timezone", None if cron is None else conf.settings.TIME_ZONE)
    schedule = schedule_of(every, cron, zone)
    times: dict[str, Any]
    if isinstance(schedule, Cron):
        times = {"cron": schedule.expression, "timezone": schedule.timezone}
    else:
        times = {"every": to_seconds(to_milliseconds("every", schedule.interval))}
    return PeriodicTask(alias, replace(call, enqueued_at=None), times)
