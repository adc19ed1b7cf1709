"""Finds the global variables in a function's own code that have a value for each request.

These are context variables, the objects of `threading.local` and asgiref, and the proxies of
Werkzeug, such as `flask.g`, `request` and `current_user`. The functions that it calls are not read.
"""

import dis
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from inspect import getattr_static
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

_MODULES_OF_PROXIES: Final = ("werkzeug.local", "asgiref.local")


def request_state_of(function: object) -> set[str]:
    """Return the names of such variables. For `flask.g`, this is "g"."""
    application = getattr(sys.modules.get("flask"), "current_app", None)
    return {
        name
        for name, value in _named_values(function)
        if value is not application and _is_per_request(type(value))
    }


def global_names(function: object) -> set[str]:
    """Return the names that `request_state_of` examines, also if they have no value yet."""
    return {name for name, _ in _named_values(function)}


def _is_per_request(kind: type) -> bool:
    """Only the class is used, because a proxy would raise an error outside a request."""
    is_proxy = any(base.__module__ in _MODULES_OF_PROXIES for base in kind.__mro__)
    return is_proxy or issubclass(kind, ContextVar | threading.local)


def _named_values(function: Any) -> Iterator[tuple[str, object]]:
    """Yield what the code gets from globals and imports, and from their modules and classes."""
    if type(function) is not FunctionType:
        return
    codes, imported = [function.__code__], dict[str, object]()
    for code in codes:
        codes += (one for one in code.co_consts if isinstance(one, CodeType))
        value = module = None
        for step in dis.get_instructions(code):
            name, is_owner = step.argval, issubclass(type(value), ModuleType | type)
            match step.opname:
                case "LOAD_GLOBAL":
                    yield name, (value := function.__globals__.get(name))
                case "LOAD_ATTR" if is_owner:
                    yield name, (value := getattr_static(value, name, None))
                case "IMPORT_NAME":
                    value = module = sys.modules.get(name)
                case "IMPORT_FROM":
                    yield name, (value := getattr_static(module, name, None))
                case "STORE_FAST" | "STORE_DEREF":
                    imported[name], value = value, None
                case "LOAD_FAST" | "LOAD_FAST_BORROW" | "LOAD_DEREF":
                    value = imported.get(name)
                case "EXTENDED_ARG":
                    pass
                case _:
                    value = None
