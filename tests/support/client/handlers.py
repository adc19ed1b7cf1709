"""Handlers for workers in other processes. The value of a job says what they do."""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

import kvorum
from kvorum.patterns import BlockingJob, Job


@cache
def store() -> kvorum.SyncKV:
    return kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=60)


@cache
def async_store() -> kvorum.KV:
    return kvorum.open(os.environ["KVORUM_TARGET"], timeout=60)


def obey(job: BlockingJob[list[str]]) -> None:
    """The value is an action and a file. The job writes FILE.began, and may wait for FILE."""
    action, path = job.value[0], Path(job.value[1])
    pids = [os.getpid()]
    if action in ("hang", "crash"):  # The program leaves its parent and its session.
        script = "setsid sleep 100 >/dev/null & echo $!"
        pids.append(int(subprocess.check_output(["sh", "-c", script])))
    path.with_suffix(".part").write_text(" ".join(map(str, pids)))
    path.with_suffix(".part").rename(path.with_suffix(".began"))
    match action:
        case "wait":
            while not path.exists():
                time.sleep(0.01)
        case "hang" | "hold the GIL":
            ctypes.PyDLL(None).sleep(100 if action == "hang" else 4)
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit":
            sys.exit(3)
        case "raise":
            raise ValueError("no \x1b[31mpaper")


async def obey_in_a_thread(job: Any) -> None:
    await asyncio.to_thread(obey, job)


def print_and_obey(job: Any) -> None:
    print("waiting for the supplier")
    obey(job)


def _add(key: str) -> None:
    # The end of the pool waits for this process, and a handler in Python could miss the signal.
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    store().add(key)


def use_pool(job: Any) -> None:
    store().add(job.value)
    with multiprocessing.get_context("fork").Pool(2) as pool:
        pool.map(_add, [job.value] * 4)


async def use_pool_async(job: Any) -> None:
    use_pool(job)
    await job.finish(job.kv.atomic())


def count(job: BlockingJob[int]) -> None:
    job.finish(job.kv.atomic().add(f"effect:{job.value}"))


async def count_async(job: Job[Any]) -> None:
    await job.finish(async_store().atomic().add(f"effect:{job.value}"))
