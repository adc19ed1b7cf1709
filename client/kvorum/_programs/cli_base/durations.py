"""Options and arguments for durations: `--ttl 5m`, `--timeout 500ms`, `touch KEY 1h`."""

from collections.abc import Callable

import typer

from kvorum.units import parse_duration

METAVAR = "TIME"


def seconds(least: float = 0) -> Callable[[str], float]:
    """Return a parser for durations of at least `least` seconds."""

    def parse(text: str) -> float:
        try:
            length = parse_duration(str(text))  # default values are already numbers
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None
        if not length >= least:
            raise typer.BadParameter(f"{text} is less than {least} seconds")
        return length

    return parse
