"""Describes default values, so that the line is the same on every machine and in every Python."""

import inspect
from collections.abc import Iterator
from datetime import timedelta
from enum import Enum
from pathlib import PurePath


def default(owner: str, value: object) -> Iterator[str]:
    """There is no line for a marker that stands for an omitted argument."""
    if (text := _text(value)) is not None:
        yield f"default {owner} = {text}"


def _text(value: object) -> str | None:
    """Values with the same meaning have the same text, such as 60, 60.0 and one minute."""
    match value:
        case Enum():
            return _text(value.value) if isinstance(value.value, str) else None
        case timedelta():
            return _text(value.total_seconds())
        case float() if value.is_integer():
            return repr(int(value))
        case None | int() | float() | str() | bytes():
            return repr(value)
        case PurePath():
            return repr(value.as_posix())
        case tuple() | list():
            return f"[{', '.join(str(_text(one)) for one in value)}]"
    is_named = inspect.isclass(value) or inspect.isroutine(value)
    name = getattr(value, "__name__", "") if is_named else ""
    return name if name[:1].isalpha() else None
