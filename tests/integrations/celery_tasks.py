"""An application of Celery for real workers. `CELERY_TEST` has its settings as JSON."""

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery

TRANSPORT = "kvorum.integrations.celery:Transport"


def note(task: Any, what: str) -> None:
    """Write a line to a file, which does not depend on the store."""
    with Path(task.app.conf.notes).open("a") as notes:
        notes.write(f"{what} {task.request.id} {task.request.hostname}\n")


def create(**settings: Any) -> Celery:
    app = Celery("tests", set_as_current=False)
    app.conf.update(broker_transport=TRANSPORT, **settings)

    @app.task(name="add", bind=True, shared=False)
    def add(self: Any, one: int, other: int, seconds: float = 0) -> int:
        note(self, "began")
        time.sleep(seconds)
        return one + other

    @app.task(name="total", bind=True, shared=False)
    def total(self: Any, numbers: list[int]) -> int:
        note(self, "began")
        return sum(numbers)

    @app.task(name="divide", shared=False)
    def divide(one: int, other: int) -> float:
        return one / other

    @app.task(name="retried", bind=True, shared=False)
    def retried(self: Any) -> int:
        if self.request.retries < 2:
            raise self.retry(countdown=0.1)
        return int(self.request.retries)

    @app.task(name="wait", bind=True, shared=False)
    def wait(self: Any, path: str) -> str:
        note(self, "began")
        while not Path(path).exists():
            time.sleep(0.05)
        return str(self.request.hostname)

    @app.task(name="crash", bind=True, shared=False, acks_late=True, reject_on_worker_lost=True)
    def crash(self: Any, whole_worker: bool = False) -> None:
        note(self, "began")
        os.kill(0 if whole_worker else os.getpid(), signal.SIGKILL)

    return app


if "CELERY_TEST" in os.environ:
    app = create(**json.loads(os.environ["CELERY_TEST"]))
