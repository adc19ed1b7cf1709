"""The parts of cases that are the same for kvorum and its peers."""

import csv
import random
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import pydantic

from tools.bench.features.cases import FEW, PAGE, THREADS, Calls, Work

KVORUM: Final = (sys.executable, "-m", "kvorum")


class Article(pydantic.BaseModel):
    id: int
    name: str
    price: float
    tags: list[str]


def articles(shelf: int) -> list[Article]:
    return [Article(id=n, name=f"{shelf}.{n}", price=n / 4, tags=["a", "b"]) for n in range(1000)]


def run(*command: object) -> bytes:
    return subprocess.check_output([*map(str, command)], stderr=subprocess.PIPE)


def starts(module: str, reading: str) -> Calls:
    return {
        "import": lambda _: run(sys.executable, "-c", f"import {module}"),
        "open and get": lambda _: run(sys.executable, "-c", f"import {module}\n{reading}"),
    }


def table_file(work: Work) -> Path:
    path = work.directory / "table.csv"
    with path.open("w", newline="") as file:
        rows = ([number, *work.record(number).values()] for number in range(work.records))
        csv.writer(file).writerows([["id", *work.record(0)], *rows])
    return path


def keys(
    put: Callable[[str, bytes], object], get: Callable[[str], object], megabytes: Sequence[int]
) -> Calls:
    def of_size(suffix: str, size: int) -> Calls:
        value = random.Random(0).randbytes(size)
        return {
            f"put{suffix}": lambda number: put(f"key:{suffix or number}", value),
            f"before get{suffix}": lambda _: put(f"key:{suffix}", value),
            f"get{suffix}": lambda _: get(f"key:{suffix}"),
        }

    sizes = {"": 256} | {f" of {count} MB": count << 20 for count in megabytes}
    return {name: call for one in sizes.items() for name, call in of_size(*one).items()}


def requests(
    work: Work, put: Callable[[str, bytes], object], get: Callable[[str], object]
) -> Calls:
    value = random.Random(0).randbytes(100_000 if work.large else 256)
    put(work.name, value)
    return {"request": lambda _: (get(work.name), get(work.name), put(work.name, value))}


def batches(
    work: Work, put: Callable[[Mapping[str, Any]], object], get: Callable[[Sequence[str]], object]
) -> Calls:
    """Also stores the records of the group."""
    put(items := work.items(work.records))
    names = random.Random(0).sample(list(items), len(items))
    return {
        "batch_get of 10": lambda _: get(names[:FEW]),
        "batch_get": lambda _: [get(names[n : n + 500]) for n in range(0, len(names), 500)],
        "batch_put of 10": lambda number: put(work.items(FEW, number)),
        "batch_put": lambda number: put(work.items(work.records, number)),
    }


def caches(
    work: Work, put: Callable[[str, Any], object], get_many: Callable[[list[str]], object]
) -> Calls:
    items = work.items(PAGE)
    for key, value in items.items():
        put(key, value)
    return {
        "get_many of 100": lambda _: get_many(list(items)),
        "set": lambda number: put(work.key(PAGE + number), work.record(number)),
    }


def in_threads(call: Callable[[int], object], count: int, threads: int) -> None:
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(call, range(count)))


def queues(
    work: Work, put: Callable[[str, int], object], drain: Callable[[str, int], object]
) -> Calls:
    """`put` takes a queue and the number of a job, and `drain` a queue and a number of threads."""

    def fill(queue: str, _: int) -> None:
        in_threads(partial(put, queue), work.records, THREADS)

    return {
        "put": partial(put, "unread"),
        "put in 16 threads": partial(fill, "unread"),
        "before take and finish": partial(fill, "jobs"),
        "take and finish": lambda _: drain("jobs", 1),
        "before take and finish in 16 threads": partial(fill, "jobs"),
        "take and finish in 16 threads": lambda _: drain("jobs", THREADS),
    }
