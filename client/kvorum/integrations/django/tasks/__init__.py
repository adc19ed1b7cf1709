"""A backend for the Tasks framework of Django.

    TASKS = {"default": {"BACKEND": "kvorum.integrations.django.tasks.KvorumBackend"}}

Modules:

    framework.py  the names of `django.tasks`, or of the package django-tasks before Django 6
    records.py    what is stored about a task, and how its status follows from that
    backend.py    enqueues tasks, and reads their results
    worker.py     runs tasks

Celery and Huey import the module `tasks` of each installed application. This package therefore
imports the framework only when one of its names is used.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

__all__ = ["KvorumBackend", "TaskAborted"]

_MODULES: Final = {"KvorumBackend": "backend", "TaskAborted": "records"}

if TYPE_CHECKING:
    from kvorum.integrations.django.tasks.backend import KvorumBackend
    from kvorum.integrations.django.tasks.records import TaskAborted
else:

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
