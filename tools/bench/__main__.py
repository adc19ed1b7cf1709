"""Runs a benchmark: python -m tools.bench SCENARIO [--help] [--json] [OPTIONS]

Each module in scenarios/ has a `scenario`, which takes the options and yields the rows of a table.
A benchmark prints what it has measured, and never fails because something is slow.
"""

import asyncio
import inspect
import json
import os
import platform
import sys
from collections.abc import AsyncIterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Annotated, Final

import grpc
import psutil
import typer
from rich import box
from rich.console import Console
from rich.table import Table

from kvorum.limits import MIB
from tools.bench.figures import Row, printed

SCENARIOS: Final = sorted(
    path.stem.replace("_", "-") for path in Path(__file__).parent.glob("scenarios/*.py")
)
MAX_COLUMNS: Final = 10

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, and the table to stderr.")]


def machine() -> Row:
    """The hardware and software that the results depend on."""
    models = [
        line.partition(": ")[2]
        for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
        if line.startswith("model name")
    ]
    return {
        "processor": models[0] if models else platform.machine(),
        "cores": os.cpu_count() or 0,
        "memory_gib": round(psutil.virtual_memory().total / MIB / 1024),
        "system": platform.platform(),
        "python": platform.python_version(),
        "grpcio": grpc.__version__,
        "load_before": round(os.getloadavg()[0], 1),
    }


def table_of(rows: Sequence[Row]) -> Table:
    def text(value: object) -> str:
        if isinstance(value, float):
            return f"{printed(value):,}".removesuffix(".0")
        return value if isinstance(value, str) else f"{value:,}"

    keys = dict.fromkeys(key for row in rows for key in row)
    names = [key.replace("_", " ") for key in keys]
    lines = [[text(row.get(key, "")) for key in keys] for row in rows]
    if len(names) > max(MAX_COLUMNS, len(lines)):  # one line for each name instead
        names, *lines = map(list, zip(names, *lines, strict=True))
    table = Table(box=box.SIMPLE_HEAD, collapse_padding=True, pad_edge=False)
    for column in zip(names, *lines, strict=True):
        longest_word = max(map(len, " ".join(column).split()))
        table.add_column(column[0], justify="right", min_width=longest_word)
    for line in lines:
        table.add_row(*line)
    return table


async def report(title: str, results: AsyncIterable[Row], *, as_json: bool) -> None:
    before = machine()
    rows = [row async for row in results]
    if as_json:
        print(json.dumps({"title": title, "machine": before, "results": rows}))
    details = ", ".join(f"{name.replace('_', ' ')}: {value}" for name, value in before.items())
    Console(stderr=as_json, markup=False).print(f"{title}\n{details}", table_of(rows), crop=False)


def main(name: str = "", *arguments: str) -> None:
    if name not in SCENARIOS:
        print(f"{__doc__}\nChoose a scenario: {', '.join(SCENARIOS)}")
        sys.exit(0 if name == "--help" else 2)
    module = import_module(f"tools.bench.scenarios.{name.replace('-', '_')}")

    def command(*, as_json: AsJson = False, **values: object) -> None:
        numbers = (f"{key}={one}" for key, one in values.items() if isinstance(one, int | float))
        asyncio.run(report(" ".join((name, *numbers)), module.scenario(**values), as_json=as_json))

    # Typer takes the options from the signature.
    own = inspect.signature(module.scenario).parameters.values()
    shared = inspect.signature(command).parameters["as_json"]
    vars(command)["__signature__"] = inspect.Signature([*own, shared])
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
    app.command(help=module.__doc__)(command)
    app(arguments, prog_name=f"python -m tools.bench {name}")


if __name__ == "__main__":
    main(*sys.argv[1:])
