"""Programs that were written for a release keep working: no public name or parameter is lost.

griffe reads the sources of a release without running them. They are compared with the objects that
the current version really has. CONTRIBUTING.md says which names are public. Behavior is not
checked.
"""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import griffe
import pytest

from tests.support.releases import extract, since
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

PROGRAMS = ("examples/demo.py", "deploy/local/workload.py")

NEVER_OFFERED = {"kvorum.patterns.flags.log"}
"""The logger of this module had no underscore in 0.2.0, whose manual did not name it."""

Member = griffe.Object | griffe.Alias
Kind = griffe.ParameterKind


def load(sources: Path) -> griffe.Module:
    package = griffe.load("kvorum", search_paths=[sources / "client"], allow_inspection=False)
    assert isinstance(package, griffe.Module)
    return package


def documented_modules(sources: Path, package: griffe.Module) -> dict[str, griffe.Module]:
    """The modules that the manual names, also as the beginning of a longer name."""
    pages = [sources / "README.md", *sources.glob("docs/**/*.md")]
    text = "\n".join(page.read_text("utf-8") for page in pages)
    modules = {"kvorum": package}
    for name in set(re.findall(r"\bkvorum((?:\.[a-z]\w*)+)", text)):
        module = package
        for part in name.split(".")[1:]:
            if (module := module.modules.get(part)) is None:
                break
            modules[module.path] = module
    return modules


def offered(module: griffe.Module) -> list[str]:
    """The names in `__all__`, or else those that the module defines, except for type variables."""
    if module.exports is not None:
        return [str(name) for name in module.exports if not is_type_variable(module, str(name))]
    return [
        name
        for name, member in module.members.items()
        if not (name.startswith("_") or member.is_alias or member.is_module)
        and member.runtime
        and not is_type_variable(module, name)
    ]


def is_type_variable(module: griffe.Module, name: str) -> bool:
    value = getattr(resolved(module.members.get(name)), "value", "")
    return str(value).startswith(("TypeVar(", "ParamSpec("))


def resolved(member: Member | None) -> griffe.Object | None:
    """The definition of a name. None if it belongs to another library."""
    try:
        return member.final_target if isinstance(member, griffe.Alias) else member
    except griffe.AliasResolutionError:
        return None


def lost_names(old: griffe.Module, current: griffe.Module) -> Iterator[str]:
    module = import_module(old.path)
    for name in offered(old):
        path = f"{old.path}.{name}"
        if not hasattr(module, name):
            yield path
        elif (definition := resolved(old.members.get(name))) is not None:
            yield from lost_parts(path, definition, getattr(module, name), current)


def lost_parts(path: str, old: griffe.Object, new: object, current: griffe.Module) -> Iterator[str]:
    if isinstance(old, griffe.Function) and callable(new):
        if old.name not in ("__exit__", "__aexit__"):  # Python passes their arguments by position.
            yield from lost_parameters(path, old, new)
    elif isinstance(old, griffe.Class):
        for name, member in old.all_members.items():
            if name.startswith("_") and not name.endswith("__"):
                continue
            if not hasattr(new, name):
                if name not in ("__slots__", "__post_init__", *attributes_of(new, current)):
                    yield f"{path}.{name}"
            elif (definition := resolved(member)) is not None:
                yield from lost_parts(f"{path}.{name}", definition, getattr(new, name), current)


def attributes_of(kind: object, current: griffe.Module) -> Iterator[str]:
    """The attributes of instances, which only the source of a class shows."""
    for base in getattr(kind, "__mro__", ()):
        if base.__module__.startswith("kvorum."):
            yield from current[base.__module__.removeprefix("kvorum.")][base.__qualname__].members


def lost_parameters(path: str, old: griffe.Function, new: object) -> Iterator[str]:
    """Find the parameters that are gone, have moved, or have become required."""
    signature = inspect.signature(new)
    parameters = [one for one in old.parameters if one.name not in ("self", "cls")]
    now = {name: one for name, one in signature.parameters.items() if name not in ("self", "cls")}
    signature = signature.replace(parameters=list(now.values()))
    names = list(now)
    for position, one in enumerate(parameters):
        if one.kind in (Kind.var_positional, Kind.var_keyword):
            is_kept = one.kind.name.upper() in {its.kind.name for its in now.values()}
        elif one.kind is Kind.keyword_only:
            is_kept = accepts(signature.bind_partial, 0, one.name)
        else:
            is_kept = accepts(signature.bind_partial, position + 1) and (
                one.kind is Kind.positional_only or names[position : position + 1] == [one.name]
            )
        if not is_kept and not one.name.startswith("_"):
            yield f"{path}({one.name})"
    # griffe takes the `field()` of a dataclass for a default.
    required = [one for one in parameters if one.default is None or str(one.default) == "field()"]
    keywords = [one.name for one in required if one.kind is Kind.keyword_only]
    if not accepts(signature.bind, len(required) - len(keywords), *keywords):
        yield f"{path} needs other arguments"


def accepts(bind, positional: int, *keywords: str) -> bool:
    try:
        bind(*range(positional), **dict.fromkeys(keywords))
    except TypeError:
        return False
    return True


@pytest.fixture(scope="module")
def current() -> griffe.Module:
    return load(ROOT)


@pytest.mark.parametrize("commit", since("0.2.0-dev"))
def test_no_name_or_parameter_of_a_release_is_lost(
    commit: str, current: griffe.Module, tmp_path: Path
) -> None:
    sources = extract(commit, tmp_path, "client", "docs", "README.md")
    modules = documented_modules(sources, load(sources))
    assert {"kvorum.patterns.sync", "kvorum.errors"} <= modules.keys()
    lost = {name for module in modules.values() for name in lost_names(module, current)}
    assert not lost - NEVER_OFFERED, "\n".join(sorted(lost - NEVER_OFFERED))


def test_losses_are_found(current: griffe.Module) -> None:
    source = """
def open_sync(target, *, gone=None): ...
def open(): ...
def removed(): ...

class SyncKV:
    def __init__(self, kv, thread):
        self.attribute = 1
    def put(self, value, key): ...
    def get(self, key, revision=None): ...
    def delete(self, key, *, timeout=None): ...
"""
    old = griffe.visit("kvorum", Path("kvorum/__init__.py"), source)
    old._modules_collection = griffe.ModulesCollection()
    assert set(lost_names(old, current)) == {
        *("kvorum.open_sync(gone)", "kvorum.open needs other arguments", "kvorum.removed"),
        *("kvorum.SyncKV.attribute", "kvorum.SyncKV.put(value)", "kvorum.SyncKV.put(key)"),
        "kvorum.SyncKV.get(revision)",
    }


@pytest.mark.parametrize("commit", since("0.2.0"))
def test_the_programs_of_a_release_find_their_imports(commit: str, tmp_path: Path) -> None:
    """Up to 0.9.0, they imported private modules, and users may have copied them."""
    sources = extract(commit, tmp_path, *PROGRAMS)
    for program in PROGRAMS:
        assert b"usage:" in subprocess.check_output([sys.executable, sources / program, "--help"])


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_current_programs_use_only_the_public_api(program: str, current: griffe.Module) -> None:
    """Each release would turn another import into an obligation."""
    public = documented_modules(ROOT, current)
    for node in ast.walk(ast.parse((ROOT / program).read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("kvorum"):
            assert node.module in public
            allowed = {*offered(public[node.module]), *public[node.module].modules}
            assert {name.name for name in node.names} <= allowed
            assert not any(name.name.startswith("_") for name in node.names)
        elif isinstance(node, ast.Import):
            assert all(one.name in public for one in node.names if one.name.startswith("kvorum"))
