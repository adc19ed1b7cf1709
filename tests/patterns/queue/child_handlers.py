"""Handlers for child processes, which would need much longer to import a test module."""

import os
from pathlib import Path
from typing import Any

from kvorum.patterns import BlockingJob, FinalError, Job, Postpone, RetryLater

ERRORS = {
    "final": FinalError("no such user"),
    "later": RetryLater(5000),
    "postponed": Postpone(5000, "too early"),
}


def raise_error(job: Any) -> None:
    raise ERRORS[job.value]


async def raise_error_async(job: Any) -> None:
    raise_error(job)


def pack(job: BlockingJob[str]) -> None:
    job.kv.put("a:plain", job.value)
    job.finish(job.kv.atomic().put("a:once", job.kv.get("a:plain").value))


async def pack_async(job: Job[str]) -> None:
    await job.kv.put("a:plain", job.value)
    await job.finish(job.kv.atomic().put("a:once", (await job.kv.get("a:plain")).value))


def write_both(job: BlockingJob[str]) -> None:
    job.kv.put("a:allowed", 1)
    job.kv.put("b:refused", 1)


def fail_if(marker: Path) -> None:
    if marker.exists():
        if marker.read_text() == "once":
            marker.unlink()
        raise ConnectionRefusedError("the database is starting")


def tell_process(job: BlockingJob[list[str]]) -> None:
    if job.value:
        Path(job.value[0]).write_text(job.value[1])
    raise FinalError(os.getpid())
