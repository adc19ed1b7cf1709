"""Runs the tests of Django's Tasks framework, with kvorum in place of both backends of Django.

Django has no tests for all backends. Those of `DummyBackend` check tasks that wait in a queue, and
those of `ImmediateBackend` check tasks that have run.
"""

import secrets
from typing import Any
from unittest import TestSuite, skip

from django.core.management import call_command
from django.tasks.backends import dummy, immediate
from django.test.utils import iter_test_cases, override_settings

from kvorum.integrations.django.management.commands.kvorum_worker import Command
from kvorum.integrations.django.tasks import KvorumBackend
from kvorum.integrations.django.tasks.backend import Options

NO_RESULTS = "expects that the backend cannot look up results"
CHANGES_MEMORY = "changes the status of a result in the memory of DummyBackend"
EXCLUDED = {
    "DummyBackendTestCase.test_refresh_result": CHANGES_MEMORY,
    "DummyBackendTestCase.test_refresh_result_async": CHANGES_MEMORY,
    "ImmediateBackendTestCase.test_cannot_get_result": NO_RESULTS,
    "ImmediateBackendTestCase.test_cannot_refresh_result": NO_RESULTS,
    "ImmediateBackendTestCase.test_cannot_pass_run_after": "expects that run_after is refused",
    "ImmediateBackendTestCase.test_throws_keyboard_interrupt": (
        "expects that the task runs in the thread that has enqueued it"
    ),
}


class Waiting(KvorumBackend):
    """No worker runs. `results` and `clear` belong to `DummyBackend`."""

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self.clear()

    def clear(self) -> None:
        self.settings = Options(prefix=secrets.token_hex(4))

    def check(self, **options: Any) -> list[Any]:
        """Check a project that follows the manual."""
        with override_settings(
            INSTALLED_APPS=["kvorum.integrations.django"], KVORUM={"target": "kvorum://127.0.0.1"}
        ):
            return list(super().check(**options))

    @property
    def results(self) -> list[Any]:
        return [
            self.get_result(f"default:{job.id}")
            for job in self.queue("default").jobs("waiting").jobs
        ]


class Working(KvorumBackend):
    """Runs the management command after each `enqueue`, and reads the result from the store."""

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        result = super().enqueue(task, args, kwargs)
        call_command(Command(), task.queue_name, backend=self.alias, until_empty=True, verbosity=0)
        result.refresh()
        return result


dummy.DummyBackend, immediate.ImmediateBackend = Waiting, Working


def load_tests(loader: Any, *_: object) -> TestSuite:
    names = ("test_tasks", "test_dummy_backend", "test_immediate_backend")
    suite = loader.loadTestsFromNames([f"tasks.{name}" for name in names])
    for test in iter_test_cases(suite):
        kind, method = test.id().split(".")[-2:]
        if reason := EXCLUDED.get(f"{kind}.{method}"):
            print(f"excluded: {kind}.{method} {reason}")
            setattr(test, method, skip(reason)(getattr(test, method)))
    return suite
