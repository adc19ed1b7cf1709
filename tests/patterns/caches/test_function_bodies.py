"""A function can be cached, whatever its body contains."""

import argparse
import asyncio
import email.message
import inspect
import logging
import tarfile
import typing
from collections.abc import Iterator
from types import CellType, CodeType, FunctionType, ModuleType

import pytest

import kvorum
from kvorum.patterns.sync import Cache


def functions_in(code: CodeType) -> Iterator[FunctionType]:
    """All functions and methods of a module, also the inner ones. The module does not run."""
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            if not inner.co_name.startswith("<"):
                cells = tuple(map(CellType, inner.co_freevars))
                yield FunctionType(inner, {"__name__": code.co_filename}, closure=cells)
            yield from functions_in(inner)


@pytest.mark.parametrize(
    "module",
    [argparse, asyncio.base_events, email.message, inspect, logging, tarfile, typing],
    ids=lambda module: module.__name__,
)
def test_all_functions_of_a_library_can_be_decorated(module: ModuleType) -> None:
    functions = list(functions_in(compile(inspect.getsource(module), module.__name__, "exec")))
    assert len(functions) > 50
    with kvorum.open_sync("memory:") as kv:
        cache = Cache(kv, "library", ttl=60)
        for function in functions:
            variables = function.__code__.co_freevars
            assert cache.cached(ignore=variables)(function).__wrapped__ is function
            if set(variables) <= {"__class__"}:
                cache.cached()(function)


@pytest.mark.parametrize("constant", [slice(10), object()], ids=["slice", "object of a tracer"])
def test_functions_with_one_name_and_unusual_constants_have_their_own_hits(
    constant: object,
) -> None:
    with kvorum.open_sync("memory:") as kv:
        cache = Cache(kv, "pages", ttl=60)
        for result in ("first", "second"):
            scope = {"__name__": "views"}
            exec(f"def read(): return {result!r}", scope)
            code = (read := scope["read"]).__code__
            read.__code__ = code.replace(co_consts=(*code.co_consts, constant))
            cached = cache.cached()(read)
            assert cached() == cached() == result
        assert cache.statistics.hits == 2
