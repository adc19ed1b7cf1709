"""Real workers of Celery, which run the tasks of tests/integrations/celery_tasks.py."""

import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

from tests.integrations import celery_tasks
from tests.support.polling import WAIT_SECONDS, wait_for

ROOT = Path(__file__).parents[2]


class Site:
    """An application and its processes, which end with the `with` block."""

    def __init__(self, directory: Path, url: str, **settings: Any) -> None:
        self._directory = directory
        self._notes = directory / "notes"
        self._notes.touch()
        self._settings = {
            "broker_url": url,
            "result_backend": url,
            "notes": str(self._notes),
            **settings,
        }
        self.app = celery_tasks.create(**self._settings)
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
        self.app.close()

    def __getattr__(self, task: str) -> Any:
        return self.app.tasks[task]

    def start(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Run a command of Celery in its own process group."""
        log = self._stack.enter_context((self._directory / f"{name}.log").open("w"))
        process = subprocess.Popen(
            [sys.executable, "-m", "celery", "-A", celery_tasks.__name__, *arguments],
            cwd=ROOT,
            env=os.environ | {"CELERY_TEST": json.dumps(self._settings), "C_FORCE_ROOT": "1"},
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        self._stack.callback(lambda: print(self.log(name)[-3000:]))
        self._stack.callback(kill, process)
        return process

    def worker(self, name: str = "w", *options: str) -> subprocess.Popen[bytes]:
        """Start a worker, and wait until it is ready."""
        process = self.start(name, "worker", "-n", f"{name}@test", "-l", "info", "-c2", *options)
        wait_for(lambda: " ready." in self.log(name) or process.poll() is not None)
        assert " ready." in self.log(name)
        return process

    def log(self, name: str) -> str:
        return (self._directory / f"{name}.log").read_text()

    def runs(self) -> dict[str, list[str]]:
        """For the ID of each task, the names of the workers that have begun it."""
        runs = defaultdict[str, list[str]](list)
        for line in self._notes.read_text().splitlines():
            _, task, worker = line.split()
            runs[task].append(worker.removesuffix("@test"))
        return dict(runs)


def kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    assert process.wait(WAIT_SECONDS) == 0
