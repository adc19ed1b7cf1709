"""The type of a cached function. At run time, it is an ordinary function with an attribute."""

from collections.abc import Callable
from typing import Protocol


class CachedFunction[**P, R, F](Protocol):
    """The result of the decorator `Cache.cached` without a key.

    With a key, the result is a plain `Callable`. It can be a method, and type checkers neither bind
    a protocol like a method nor let a function replace it.
    """

    __name__: str
    __qualname__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    def forget(self, *args: P.args, **kwargs: P.kwargs) -> F:
        """Delete the entry of the call with these arguments, like `Cache.delete`."""
        ...


class IgnoringFunction[**P, R, F](Protocol):
    """The result of `Cache.cached` with `ignore`. Types cannot tell which parameters are left."""

    __name__: str
    __qualname__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    def __get__(self, instance: object, owner: type | None = None, /) -> Callable[..., R]: ...

    def forget(self, *args: object, **kwargs: object) -> F:
        """Delete the entry of the call with these arguments. Ignored ones can be left out."""
        ...
