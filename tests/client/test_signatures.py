"""Frameworks and test doubles read signatures, which evaluates their annotations."""

import inspect
import pkgutil
from importlib import import_module

import kvorum


def public_modules(package):
    yield package
    for _, name, _ in pkgutil.iter_modules(getattr(package, "__path__", ())):
        # The modules of Django need settings, and `make test` does not install Celery.
        if not name.startswith("_") and name not in ("django", "celery"):
            yield from public_modules(import_module(f"{package.__name__}.{name}"))


def functions_of(module):
    for name in dir(module):
        found = None if name.startswith("_") else getattr(module, name)
        if type(found).__module__.startswith("django"):
            continue  # Even `isinstance` would load its settings.
        members = inspect.getmembers_static(found) if inspect.isclass(found) else [(name, found)]
        for _, one in members:
            if inspect.isfunction(one) and one.__module__.startswith("kvorum"):
                yield one


def test_a_signature_names_nothing_that_only_type_checkers_import():
    functions = {one for module in public_modules(kvorum) for one in functions_of(module)}
    assert kvorum.open in functions
    unreadable = set()
    for function in functions:
        try:
            inspect.signature(function)
        except NameError:
            unreadable.add(function.__module__)
    assert not unreadable, "import the names in these modules, or quote them"
