"""Lets a package import each of its public names when it is first used (PEP 562).

The package repeats the imports under `if TYPE_CHECKING`, for type checkers and the API reference.
It hides `__getattr__` from them, because they would accept any name.

A module must import the package of another pattern before a module of this package. Python locks
the module first, which conflicts with a thread that imports the package at the same time.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from importlib import import_module
from threading import RLock
from typing import Any, Final

from kvorum._base.platform.process_stamp import PerProcess

_importing: Final = PerProcess(RLock)
"""If two threads enter a package at different modules, Python gives one an incomplete module.
Each process has its own lock, because a fork does not copy the thread that would release it."""


def lazy_names(
    package: str, modules: Mapping[str, Iterable[str]]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the `__getattr__` and the `__dir__` of the package.

    `modules` has the names by their relative module, such as `.kv`. The last module with a name
    counts. These modules become attributes of the package too.
    """
    homes = {name: module for module, names in modules.items() for name in names}
    members = vars(sys.modules[package])

    def find(name: str) -> Any:
        if f".{name}" in modules:  # Without the lock, because the caller can be an import.
            return import_module(f".{name}", package)
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        with _importing.get():
            import_module(".".join(homes[name].split(".")[:2]), package)  # The package comes first.
            members[name] = getattr(import_module(homes[name], package), name)
        return members[name]

    return find, lambda: sorted({*members, *members["__all__"]})
