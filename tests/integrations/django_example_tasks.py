"""Tasks for the tests of the backend and its worker."""

import asyncio
import os
import sys
import time
from typing import Any

import django
from django.db import connection

from kvorum.integrations.django import get_store
from kvorum.integrations.django.tasks import task_options
from kvorum.patterns import FinalError, Postpone, RetryLater

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task


@task
def echo(*args: Any, **kwargs: Any) -> Any:
    return args, kwargs


@task
async def sleep(seconds: float) -> str:
    await asyncio.sleep(seconds)
    return "awake"


@task
def count() -> int:
    return get_store().add("count")


@task(takes_context=True)
def succeed_at(context: Any, attempt: int) -> list[str]:
    if context.attempt < attempt:
        raise KeyError(f"attempt {context.attempt} \udcff\x1b[2J")
    context.task_result.refresh()
    return [context.task_result.id, context.task_result.status]


@task
def fail_with(message: str) -> None:
    raise ValueError(message) from KeyError(message)


@task
def misbehave(how: str) -> object:
    if how == "exit":
        sys.exit(3)
    if how == "crash":
        os._exit(7)
    return {"object": object(), "nan": float("nan"), "huge": "x" * (26 << 20)}[how]


@task
def wait_for(key: str) -> None:
    get_store().add(f"started:{key}")
    deadline = time.monotonic() + 60
    while not get_store().exists(key) and time.monotonic() < deadline:
        time.sleep(0.01)


@task
@task_options(time_limit=0.2)
def fail_after(key: str) -> None:
    wait_for.call(key)
    raise TimeoutError(key)


@task_options(max_attempts=3, backoff=0.001)
@task
def give_up(how: str) -> None:
    raise {"final": FinalError(), "later": RetryLater(3600), "postpone": Postpone(3600)}.get(
        how, KeyError(how)
    )


@task(takes_context=True)
def note_run(context: Any, deployment: str) -> None:
    result = context.task_result
    get_store().add(f"run:{result.task.run_after.isoformat()} {deployment} {result.id}")


@task
async def hang() -> None:
    """Django runs it in a thread of an executor, for which Python waits at its exit."""
    get_store().add("started:never")
    await asyncio.sleep(600)


@task
def query() -> bool:
    """Return whether an earlier task has left its connection open."""
    was_open = connection.connection is not None
    connection.ensure_connection()
    return was_open


@task
@task_options(group=lambda chat, _: chat)
def reply(chat: int | None, text: str) -> None:
    get_store().atomic().append("replies:", [chat, text]).commit()


@task
@task_options(debounce=60, max_delay=600, group=lambda chat: chat)
def summarize(chat: int) -> int:
    return chat


@task
@task_options(debounce=60, key=lambda page, _: page)
def render(page: int, text: str) -> str:
    return f"{page}: {text}"
