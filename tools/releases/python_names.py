"""Describes the public names of the package `kvorum`, as lines of a surface.

    python MODULE NAME                        a function, a class or a constant
    python MODULE CLASS.MEMBER                a method or an attribute
    python MODULE CLASS is BASE               a public base class, or a built-in exception
    python MODULE FUNCTION()                  a function or a constructor, perhaps with `async`
    python MODULE FUNCTION(PARAMETER) HOW     one of its parameters
    default python MODULE FUNCTION(PARAMETER) = VALUE

HOW is the position of the parameter or `keyword`, and then `required` or `optional`. A parameter
that has only a position is named `_`. releases/README.md says which names are public.
"""

import ast
import inspect
import logging
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Final, ParamSpec, TypeVar

from tools.releases.defaults import default

Name = tuple[str, str]
"""A module, and a name in it."""

PROTOCOLS: Final = re.compile(
    r"__(a?enter|a?exit|a?iter|a?next|await|bool|call|contains|len|[gs]etitem|delitem)__"
)
"""The special methods that programs use through the syntax of Python."""


def documented(root: Path, manual: str) -> list[Name]:
    """The names that the manual shows, with the shortest import paths first.

    The manual describes a class for threads, such as `SyncWatch`, by its class for asyncio.
    """
    words = set(re.findall(r"\w+", manual))
    modules = _documented_modules(root, manual)
    return [
        (module, name)
        for module in sorted(modules, key=lambda module: (module.count("."), len(module), module))
        for name in offered(_module(module))
        if name in words or name.removeprefix("Sync") in words
    ]


def _documented_modules(root: Path, manual: str) -> set[str]:
    """The modules that the manual names, also as the beginning of a longer name."""
    modules = {"kvorum"}
    # pytest finds the module with the fixtures itself, so the manual names only them.
    for name in {"kvorum.testing", *re.findall(r"\bkvorum(?:\.[a-z]\w*)+", manual)}:
        parts = name.split(".")
        for length in range(2, len(parts) + 1):
            path = root.joinpath("client", *parts[:length])
            if (path / "__init__.py").exists() or path.with_suffix(".py").exists():
                modules.add(".".join(parts[:length]))
    return modules


def offered(module: ModuleType) -> list[str]:
    """The names in `__all__`, or else those of the module, without type variables and loggers."""
    names = getattr(module, "__all__", None)
    if names is None:
        names = [name for name in _defined(_tree(module.__name__).body) if hasattr(module, name)]
    return [
        name
        for name in names
        if not name.startswith("_")
        and not isinstance(getattr(module, name), TypeVar | ParamSpec | logging.Logger)
    ]


def listed(names: Collection[Name]) -> Iterator[str]:
    """Describe each class and function once, under its first import path."""
    public: dict[int, Name] = {}
    for name in names:
        public.setdefault(id(_value(name)), name)
    for name in names:
        value, path = _value(name), "python {} {}".format(*name)
        yield path
        if public[id(value)] != name:
            continue
        bases = [base for base in getattr(value, "__mro__", ())[1:] if id(base) in public]
        yield from _details(path, value, {one for base in bases for one in base.__mro__})
        if inspect.isclass(value):
            yield from (f"{path} is {'.'.join(public[id(base)])}" for base in bases)


def kept(names: Collection[Name]) -> Iterator[str]:
    """Describe those of the names that can be imported, completely and under each path."""
    found = {name: _value(name) for name in names if _exists(name)}
    paths: dict[int, list[str]] = {}
    for name, value in found.items():
        paths.setdefault(id(value), []).append(".".join(name))
    for name, value in found.items():
        yield (path := "python {} {}".format(*name))
        yield from _details(path, value, ())
        for base in getattr(value, "__mro__", ()):
            yield from (f"{path} is {other}" for other in paths.get(id(base), ()))


def _details(path: str, value: Any, described: Collection[type]) -> Iterator[str]:
    """The parameters and members, without those that come from the `described` base classes."""
    if not _is_ours(value):
        return
    if inspect.isclass(value):
        for base in value.__mro__:
            if base.__module__ == "builtins" and issubclass(base, Exception):
                yield f"{path} is {base.__name__}"
            if _is_ours(base) and base not in described:
                for name in _members(base):
                    yield f"{path}.{name}"
                    member = getattr(value, name, None)
                    if callable(member) and inspect.isroutine(member) and not name.startswith("_"):
                        is_plain = inspect.isfunction(inspect.getattr_static(value, name))
                        yield from _call(f"{path}.{name}", member, skipped=int(is_plain))
        if _is_ours(value.__init__):
            yield from _call(path, value.__init__, skipped=1)
        elif issubclass(value, tuple):
            yield from _call(path, value, skipped=0)
    elif inspect.isroutine(value):
        yield from _call(path, value, skipped=0)


def _call(path: str, function: Any, *, skipped: int) -> Iterator[str]:
    is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))
    yield f"{path}() async" if is_async else f"{path}()"
    parameters = list(
        inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values()
    )[skipped:]
    for position, one in enumerate(parameters, 1):
        need = "required" if one.default is one.empty else "optional"
        if one.kind is one.VAR_POSITIONAL:
            yield f"{path}(*)"
        elif one.kind is one.VAR_KEYWORD:
            yield f"{path}(**)"
        elif one.kind is one.POSITIONAL_ONLY:
            yield f"{path}(_) {position} {need}"
        elif not one.name.startswith("_"):
            place = "keyword" if one.kind is one.KEYWORD_ONLY else position
            yield f"{path}({one.name}) {place} {need}"
            if one.default is not one.empty:
                yield from default(f"{path}({one.name})", one.default)


@cache
def _members(kind: type) -> set[str]:
    """Only the source of a class shows the attributes that its methods assign."""
    names = {*vars(kind), *get_annotations(kind, format=Format.FORWARDREF)}
    for node in ast.walk(_classes(kind.__module__).get(kind.__name__, ast.Pass())):
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return {name for name in names if not name.startswith("_") or PROTOCOLS.fullmatch(name)}


def _defined(statements: Iterable[ast.stmt]) -> Iterator[str]:
    for statement in statements:
        match statement:
            case (
                ast.FunctionDef(name)
                | ast.AsyncFunctionDef(name)
                | ast.ClassDef(name)
                | ast.AnnAssign(ast.Name(name))
                | ast.TypeAlias(ast.Name(name))
            ):
                yield name
            case ast.Assign(targets):
                for target in targets:
                    for one in target.elts if isinstance(target, ast.Tuple) else [target]:
                        if isinstance(one, ast.Name):
                            yield one.id
            case ast.If(_, body, others) | ast.Try(body, _, others):
                yield from _defined([*body, *others])


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(Path(str(sys.modules[module].__file__)).read_text("utf-8"))


@cache
def _classes(module: str) -> dict[str, ast.AST]:
    return {node.name: node for node in _tree(module).body if isinstance(node, ast.ClassDef)}


def _is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] == "kvorum"


def _exists(name: Name) -> bool:
    try:
        return hasattr(_module(name[0]), name[1])
    except ModuleNotFoundError as error:
        if not str(error.name).startswith("kvorum"):
            raise
        return False


def _value(name: Name) -> Any:
    return getattr(_module(name[0]), name[1])


@cache
def _module(name: str) -> ModuleType:
    if name.startswith("kvorum.integrations.django"):
        settings = import_module("django.conf").settings
        if not settings.configured:  # Django's own modules read settings when they are imported.
            settings.configure()
    return import_module(name)
