"""A backend for the Tasks framework of Django.

    TASKS = {"default": {"BACKEND": "kvorum.integrations.django.tasks.KvorumBackend"}}

Modules:

    framework.py  the names of `django.tasks`, or of the package django-tasks before Django 6
    options.py    the retries, the time limit, the group and the debouncing of one task
    records.py    what is stored about a task, and how its status follows from that
    schedules.py  the periodic tasks in the settings
    backend.py    enqueues tasks, and reads their results
    worker.py     runs tasks
    scheduler.py  keeps the schedules in the store equal to the settings, and enqueues their runs
    testing.py    for the tests of a project

Celery and Huey import the module `tasks` of each installed application. This package therefore
imports the framework only when one of its names is used.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

__all__ = ["KvorumBackend", "TaskAborted", "task_options"]

_MODULES: Final = {"KvorumBackend": "backend", "TaskAborted": "records", "task_options": "options"}

if TYPE_CHECKING:
    from kvorum.integrations.django.tasks.backend import KvorumBackend
    from kvorum.integrations.django.tasks.options import task_options
    from kvorum.integrations.django.tasks.records import TaskAborted
else:

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
