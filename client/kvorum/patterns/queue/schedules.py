"""When a scheduled job runs: at an interval, or at the times of a cron expression.

Each process gets the same times from the same schedule, so any worker can plan the next run.
"""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from kvorum.durations import Duration, to_milliseconds
from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.arguments import check_text

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_FIELDS: Final = ("minute", "hour", "day of the month", "month", "day of the week")
_MAX_STEPS: Final = (60, 24, 31, 12, 7)
"""A step begins again in each hour, day, month, year or week, so it cannot be longer."""
_UNTIL_SUNDAY: Final = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-(?:SUN|0)\b", re.IGNORECASE)
_MAX_CRON_CHARACTERS: Final = 1_000
"""An expression that lists every value of every field has fewer than 400."""
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


@dataclass(frozen=True, slots=True)
class Every:
    """The multiples of an interval since 1970."""

    interval: timedelta

    def next_run(self, after: datetime) -> datetime:
        return _EPOCH + ((after - _EPOCH) // self.interval + 1) * self.interval

    def __str__(self) -> str:
        return f"every {self.interval}"


@dataclass(frozen=True, slots=True)
class Cron:
    """The times at which the clocks of a time zone match an expression."""

    expression: str
    timezone: str

    def next_run(self, after: datetime) -> datetime:
        """Return the time of the first run after `after`.

        Raises `InvalidArgument` for a wrong expression, or a zone that this machine lacks.
        """
        from cronsim import CronSim, CronSimError  # noqa: PLC0415 - few programs need it

        expression = _NICKNAMES.get(self.expression.lower(), self.expression)
        fields = expression.split()
        # Programs disagree on whether a sixth field is the second or the year.
        if len(fields) != len(_FIELDS):
            raise self._invalid(f"it needs five fields ({', '.join(_FIELDS)})")
        zone = _zone(self.timezone)
        has_fixed_time = not any(field.startswith("*") for field in fields[:2])
        # cronsim gets no zone, because it miscounts the hours of a day that has no midnight.
        now = after.astimezone(zone).replace(tzinfo=None)
        # If the clocks are going to repeat this hour, its earlier times come again.
        start = now - (now.replace(tzinfo=zone, fold=1).astimezone(UTC) - after)
        try:
            matches = CronSim(expression, start)
        except CronSimError as error:
            raise self._invalid(str(error).lower()) from None
        runs: list[datetime] = []
        for match in matches:
            moments = [_first_moment(match, zone)] if has_fixed_time else _moments(match, zone)
            runs += [moment for moment in moments if moment > after]
            if runs and match > now:
                return min(runs)
        raise self._invalid("no day matches it")

    def _invalid(self, reason: str) -> InvalidArgument:
        return InvalidArgument(
            f"{self.expression!r} is not a valid cron expression: {reason}. "
            "For example, '30 9 * * MON' means 09:30 on Mondays"
        )

    def __str__(self) -> str:
        return f"{self.expression} ({self.timezone})"


type Schedule = Every | Cron


def schedule_of(
    every: Duration | None, cron: str | None, timezone: str | tzinfo | None
) -> Schedule:
    """Check the arguments of `Queue.schedule`."""
    if (every is None) == (cron is None):
        raise InvalidArgument("a schedule needs either every or cron")
    if cron is None:
        if timezone is not None:
            raise InvalidArgument("every counts in UTC: use cron for a schedule with a timezone")
        return Every(timedelta(milliseconds=to_milliseconds("every", every)))
    if len(check_text("cron", cron)) > _MAX_CRON_CHARACTERS:
        raise InvalidArgument(
            f"a cron expression has at most {_MAX_CRON_CHARACTERS:,} characters, not {len(cron):,}"
        )
    fields = cron.split()
    # Sunday is 0 and 7. Workers of all versions can follow a range that ends with 7.
    fields[4:] = [_UNTIL_SUNDAY.sub(r"\1-7", field) for field in fields[4:]]
    schedule = Cron(" ".join(fields), _zone_name(timezone))
    schedule.next_run(datetime.now(UTC))
    # `next_run` does not check this, because stored schedules must keep running.
    for field, name, longest in zip(fields, _FIELDS, _MAX_STEPS, strict=False):
        if any(int(step) > longest for step in re.findall("/([0-9]+)", field)):
            raise InvalidArgument(
                f"the cron expression {cron!r} has a step above {longest} for the {name}, which"
                " cron cannot count: pass an interval as every, such as every=timedelta(minutes=90)"
            )
    return schedule


def _moments(time: datetime, zone: tzinfo) -> list[datetime]:
    """Return when the clocks show this time: never if they skip it, twice if they repeat it."""
    moments = {time.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)}
    return sorted(one for one in moments if one.astimezone(zone).replace(tzinfo=None) == time)


def _first_moment(time: datetime, zone: tzinfo) -> datetime:
    """Return when the clocks reach this time, or jump over it."""
    while not (moments := _moments(time, zone)):
        time += timedelta(minutes=1)
    return moments[0]


def _zone_name(timezone: object) -> str:
    """Check a time zone and return its name, which is what other processes get from the store."""
    if timezone is None or timezone is UTC:
        return "UTC"
    name = timezone.key if isinstance(timezone, ZoneInfo) else timezone
    if not isinstance(name, str):
        raise InvalidArgument(
            f"timezone must be a name such as 'Europe/Berlin', or its ZoneInfo, not {timezone!r}"
        )
    # macOS also finds "europe/berlin", and Debian "localtime". Other machines would not agree.
    if name != "UTC" and (name == "localtime" or name not in available_timezones()):
        raise _unknown_zone(name)
    return name


def _zone(name: str) -> tzinfo:
    if name == "UTC":  # It needs no database.
        return UTC
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:  # The name is used as a path.
        raise _unknown_zone(name) from None


def _unknown_zone(name: str) -> InvalidArgument:
    return InvalidArgument(
        f"this machine does not know the time zone {name!r}: use a name such as 'Europe/Berlin'. "
        "If the name is correct, run `pip install --upgrade tzdata`"
    )
