"""What tells two cached functions apart: their name, their code, and the variables around them.

A name is not unique. A module can define it twice, a notebook or a deploy can change the function,
and a factory creates any number of functions with it. Rules of this file:

- The digest of a function covers its name, its code, and the module, class or function in each of
  its variables. It is equal in all processes of one version of Python, wherever the function is in
  its file.
- The variables of an enclosing function are in no key, so a function that uses them is refused.
- The same applies to the variables of a decorator, unless the `def` yields only this one function.
  They are then as fixed as the global variables, until a reload or a notebook defines the name
  again. The digest of a decorated function therefore counts the definitions of its name.
"""

import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, ParamSpec, TypeVar, TypeVarTuple

_UNBOUND: Final = object()

_OF_THE_COMPILER: Final = ("__class__", "__conditional_annotations__")
"""The variables that a method gets for `super()`, and for the annotations of a class in it."""

_latest: Final[dict[str, Definition]] = {}
"""The last function that has taken each name. It stays, because its entries outlive it."""


class Definition:
    """A function, and the decorators between it and `cached`."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.signature = signature_of(function)
        self._layers: list[Any] = [function]
        """The outermost decorator comes first, and the function last."""
        self.original = original = inspect.unwrap(function, stop=inspect.ismethod)
        while self._layers[-1] is not original:
            self._layers.append(self._layers[-1].__wrapped__)
        self.name = qualified_name(
            original if hasattr(original, "__qualname__") else type(original)
        )
        self.has_own_name = inspect.isfunction(original) and original.__name__ != "<lambda>"
        self._number = 0
        """How many cached functions have had the name before."""
        self._values = list(self._variables([original] if self._take_name() else self._layers))
        """What the function gets from around it. Several decorators can use the same name."""
        self.variables = {name for name, _ in self._values}

    def uses(self, name: str) -> bool:
        """Whether the function or one of its decorators has such a variable."""
        codes = [layer.__code__ for layer in self._layers if isinstance(layer, FunctionType)]
        return name in self.variables or any(name in code.co_freevars for code in codes)

    def unknown_variables(self, ignore: Collection[str]) -> list[str]:
        """The variables that can differ between two functions with the same digest."""
        unknown = {name for name, value in self._values if not _is_fixed(value)}
        return sorted(unknown.difference(ignore))

    def digest(self, *further: object) -> str:
        """The `repr` of the further parts must be equal in all processes."""
        codes = [_describe(getattr(layer, "__code__", None)) for layer in self._layers]
        values = [_describe_variable(value) for _, value in self._values]
        number = self._number if len(self._layers) > 1 else 0
        return sha256(ascii((self.name, number, codes, values, further)).encode()).hexdigest()[:16]

    def _variables(self, layers: list[Any]) -> Iterator[tuple[str, object]]:
        for layer in layers:
            # A bound method, a partial or another object. A proxy of wrapt would pass `isinstance`.
            if type(layer) is not FunctionType:
                yield type(layer).__name__, layer
                continue
            for name, cell in zip(layer.__code__.co_freevars, layer.__closure__ or (), strict=True):
                value = _UNBOUND
                with suppress(ValueError):  # The enclosing function assigns the variable later.
                    value = cell.cell_contents
                # A recursive function sees its own name.
                is_own = name in _OF_THE_COMPILER or (name == layer.__name__ and value is _UNBOUND)
                if not is_own and not any(value is one for one in self._layers):
                    yield name, value

    def _take_name(self) -> bool:
        """Become the function with this name, unless this is one of several variants of a `def`."""
        if not isinstance(self.original, FunctionType) or "<" in self.original.__qualname__:
            return False
        names = self.original.__globals__
        found: Any = _look_up(names, self.original.__qualname__)
        earlier = _latest.get(self.name, self)
        if earlier.original.__globals__ is not names:  # The module runs anew, as in a new process.
            earlier = self
        is_other_def = earlier.original.__code__ is not self.original.__code__
        # Another cache can be one of the decorators.
        if not is_other_def and not any(earlier._layers[0] is one for one in self._layers):
            return False
        if inspect.unwrap(found) is self.original and found is not self._layers[0]:
            return False
        self._number = earlier._number + is_other_def
        _latest[self.name] = self
        return True


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    try:
        # An annotation can name a class that is defined later.
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    except TypeError, ValueError:  # a built-in function
        return inspect.signature(lambda *_, **__: None)


def qualified_name(defined: Any) -> str:
    """The name of a function or a class. The main module has the name that imports it."""
    name = getattr(defined, "__module__", None)
    if name in ("__main__", "__mp_main__"):
        module = sys.modules.get(name)
        spec = getattr(module, "__spec__", None)
        name = spec.name if spec else Path(getattr(module, "__file__", "__main__")).stem
    return f"{name}.{defined.__qualname__}"


def _look_up(names: dict[str, Any], path: str) -> object:
    first, *rest = path.split(".")
    found = names.get(first, _UNBOUND)
    for name in rest:
        found = getattr(found, name, _UNBOUND)
    return found


def _is_fixed(value: Any) -> bool:
    """Whether this is a module, a type parameter, or an importable class or function."""
    kind = type(value)  # `isinstance` would load a lazy object, such as Django's `request.user`.
    if issubclass(kind, type | FunctionType):
        names = getattr(sys.modules.get(value.__module__), "__dict__", {})
        return _look_up(names, value.__qualname__) is value
    return issubclass(kind, ModuleType | TypeVar | TypeVarTuple | ParamSpec)


def _describe_variable(value: Any) -> object:
    """An ignored variable counts too: a decorator without `wraps` keeps the function in one."""
    kind = type(value)
    if kind is FunctionType:
        return qualified_name(value), _describe(value.__code__)
    if issubclass(kind, type):
        return qualified_name(value)
    return value.__name__ if issubclass(kind, ModuleType) else None


def _describe(constant: object) -> object:
    """Return code without its file and its lines, and without what depends on the process."""
    if isinstance(constant, CodeType):
        names = constant.co_names, constant.co_varnames, constant.co_freevars
        return constant.co_code, constant.co_exceptiontable, names, _describe(constant.co_consts)
    if isinstance(constant, tuple):
        return tuple(map(_describe, constant))
    if isinstance(constant, frozenset):
        return sorted(ascii(_describe(one)) for one in constant)
    return constant
