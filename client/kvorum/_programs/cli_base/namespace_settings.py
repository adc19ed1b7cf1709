"""Parses the history and the quota of a namespace, in options and in the file of `kvorum apply`."""

import math

import typer

from kvorum import limits
from kvorum._programs.cli_base.durations import seconds
from kvorum.units import parse_size


def parse_history(text: str) -> float:
    if text == "forever":
        return math.inf
    return 0.0 if text == "default" else seconds(1)(text)


def parse_quota(text: str) -> int:
    if text in ("none", "0"):
        return 0
    try:
        size = parse_size(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if size < limits.MIB:  # most likely, the unit was forgotten
        raise typer.BadParameter(f"{text} is less than 1 MiB: add a unit as in 2GiB, or write none")
    return size
