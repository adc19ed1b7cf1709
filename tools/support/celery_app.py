"""A Celery application for benchmarks. `BENCH_SETTINGS` has the settings of a worker as JSON."""

import json
import os
from pathlib import Path
from typing import Any

from celery import Celery


def create(settings: dict[str, Any]) -> Any:
    application = Celery("bench", set_as_current=False)
    application.conf.update(settings)

    def count(path: str, _: str) -> None:
        """Add a byte to a file, so that counting costs the broker nothing."""
        with Path(path).open("ab") as file:
            file.write(b".")

    def length(text: str) -> int:
        return len(text)

    application.task(name="count", ignore_result=True, shared=False)(count)
    application.task(name="length", shared=False)(length)
    return application


if "BENCH_SETTINGS" in os.environ:
    app = create(json.loads(os.environ["BENCH_SETTINGS"]))
