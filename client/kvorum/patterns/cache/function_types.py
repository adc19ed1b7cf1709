"""The type of a cached function. At run time, it is an ordinary function with an attribute."""

from typing import ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
R_co = TypeVar("R_co", covariant=True)
F_co = TypeVar("F_co", covariant=True)


class CachedFunction(Protocol[P, R_co, F_co]):
    """The result of the decorator `Cache.cached`."""

    __name__: str
    __qualname__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    def forget(self, *args: P.args, **kwargs: P.kwargs) -> F_co:
        """Delete the entry of the call with these arguments, like `Cache.delete`."""
        ...

    def __get__(
        self, instance: object, owner: type | None = None, /
    ) -> "CachedFunction[..., R_co, F_co]":
        """Accept any arguments for a method. Type checkers do not say whether it is static."""
        ...
