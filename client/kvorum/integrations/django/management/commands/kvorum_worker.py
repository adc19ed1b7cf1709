"""`manage.py kvorum_worker`: runs tasks. Its options are those of `kvorum queue work`."""

import logging
import os
from argparse import ArgumentTypeError
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser

from kvorum.errors import DecodeError, KvorumError
from kvorum.integrations.django.tasks.backend import KvorumBackend
from kvorum.integrations.django.tasks.framework import InvalidTask, signals, task_backends
from kvorum.integrations.django.tasks.records import Call
from kvorum.integrations.django.tasks.scheduler import scheduling
from kvorum.integrations.django.tasks.worker import (
    LAST_ATTEMPT,
    option,
    report_abort,
    retry_options,
    run_task,
)
from kvorum.patterns.queue.worker import reloading
from kvorum.patterns.shared.stopping import limit_exit
from kvorum.patterns.sync import Outcome
from kvorum.toolkit._inner import writing_output
from kvorum.units import parse_duration

_WORDS: Final = {"finished": "SUCCESSFUL", "dead": "FAILED", "failed": "RETRYING"}


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    help = (
        "Run the tasks and the schedules of a kvorum backend. At SIGTERM or Ctrl-C, finish the "
        "running tasks and exit. A TIME is a number of seconds, or has a unit as in 500ms or 5m."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        add, time = parser.add_argument, partial(parser.add_argument, type=_time, metavar="TIME")
        add("queues", nargs="*", metavar="QUEUE", help="By default, all QUEUES of the backend.")
        add("--backend", default="default", metavar="ALIAS", help="A key of the setting TASKS.")
        add("-c", "--concurrency", type=int, default=1, metavar="N", help="Run N tasks at a time.")
        add(
            "--group-concurrency",
            type=int,
            default=1,
            metavar="N",
            help="Run N tasks of a group at a time, in all workers together.",
        )
        add("--processes", action="store_true", help="Use child processes instead of threads.")
        add("--max-jobs-per-child", type=int, metavar="N", help="Replace a child after N tasks.")
        time("--time-limit", help="Let a task fail after this time. Only a process is ended then.")
        time("--grace", default=25, help="How long a stop waits for tasks (default: 25s).")
        time("--lease", default=60, help="How long a killed worker keeps its tasks (default: 60s).")
        add("--reload", action="store_true", help="Restart when a Python file changes.")
        add("--until-empty", action="store_true", help="Exit when no task is running or due.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command, and limit how long the process takes to exit after a stop signal.

        Only `manage.py` calls this. After `call_command`, the program continues.
        """
        super().run_from_argv(argv)
        limit_exit()

    def handle(self, *_: str, queues: list[str], backend: str, **options: Any) -> None:
        try:
            if options["reload"] and reloading.supervise(Path(getattr(settings, "BASE_DIR", "."))):
                return
            with _showing_warnings(self.stderr):
                self._work(_backend(backend), queues, options)
        except (ImproperlyConfigured, KvorumError) as error:
            raise CommandError(error) from error

    def _work(self, backend: KvorumBackend, given: list[str], options: dict[str, Any]) -> None:
        names = backend.queue_names([name for text in given for name in text.split(",") if name])
        first, *others = map(backend.queue, names)
        is_verbose = options["verbosity"] > 0

        def report(outcome: Outcome[Any]) -> None:
            queue = outcome.queue.removeprefix(f"{backend.settings.prefix}.")
            result_id = f"{queue}:{outcome.id}"
            has_only_enqueued = outcome.run_id != outcome.id and outcome.state == "finished"
            if is_verbose and not has_only_enqueued:
                self._print(_line(result_id, outcome))
            if outcome.state == "dead":
                report_abort(backend.alias, result_id, outcome.error)

        if is_verbose:
            self._print(f"Running the tasks of {', '.join(names)}. Stop with Ctrl-C.")
        with scheduling(backend, lease=options["lease"], once=options["until_empty"]):
            first.run(
                partial(run_task, backend.alias),
                also=others,
                concurrency=options["concurrency"],
                group_concurrency=options["group_concurrency"],
                processes=options["processes"],
                initializer=django.setup if options["processes"] else None,
                max_jobs_per_child=options["max_jobs_per_child"],
                time_limit=option("time_limit", options["time_limit"]),
                grace=options["grace"],
                lease=options["lease"],
                until_empty=options["until_empty"],
                on_outcome=report,
                **retry_options(backend),
            )

    def _print(self, line: str) -> None:
        try:
            with writing_output():
                self.stdout.write(line)
                self.stdout.flush()
        except BrokenPipeError:  # Ctrl-C also ends `tee`, and tasks still have to finish.
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.stdout.fileno())


def _backend(alias: str) -> KvorumBackend:
    backend = task_backends[alias]
    if not isinstance(backend, KvorumBackend):
        raise CommandError(
            f"TASKS[{alias!r}] is not a backend of kvorum: choose another one with --backend, or "
            'set its BACKEND to "kvorum.integrations.django.tasks.KvorumBackend"'
        )
    return backend


def _time(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise ArgumentTypeError(error) from None


def _line(result_id: str, outcome: Outcome[Any]) -> str:
    word, task = _WORDS.get(outcome.state, outcome.state.upper()), "?"
    with suppress(InvalidTask, DecodeError):
        task = Call.read(outcome.value).task
    line = f"{word:<10} {task} {result_id} {outcome.seconds:.2f}s"
    line += f" {outcome.error}" if outcome.error else ""
    # An error can contain input of users, which must not control the terminal.
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in line)


def _prints_errors(logger: logging.Logger) -> bool:
    """Return whether the logger prints errors to the console.

    With the default logging of Django 6, this depends on the setting DEBUG.
    """
    if not logger.hasHandlers():
        return True  # Python uses `logging.lastResort`.
    record = logging.makeLogRecord({"name": logger.name, "levelno": logging.ERROR})
    current: logging.Logger | None = logger
    while current is not None:
        for handler in current.handlers:
            if type(handler) is logging.StreamHandler and handler.filter(record):
                return True
        current = current.parent if current.propagate else None
    return False


@contextmanager
def _showing_warnings(stream: Any) -> Iterator[None]:
    """Print the log of the worker during the block, unless the project has configured logging.

    Django's default logging would hide tracebacks, outages and the stop of the worker.
    """
    logger, handler = logging.getLogger("kvorum.patterns"), logging.StreamHandler(stream)
    level = logger.level
    if not (logging.root.handlers or logger.handlers or level):
        if _prints_errors(signals.logger):  # Each traceback should appear once.
            handler.addFilter(lambda record: LAST_ATTEMPT not in handler.format(record))
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
