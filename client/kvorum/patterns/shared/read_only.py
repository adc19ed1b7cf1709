"""The data of a `Session`, whose changes raise an error, because nothing would store them.

Both classes are subclasses of the plain types, so that JSON encoders and templates accept them.
Nested values are wrapped when they are read, so loading a session costs nothing for them. `dict()`,
copies and pickles have the plain types. `get` returns a copy, so that its result can be changed
whether it is the stored value or the default.
"""

from copy import deepcopy
from typing import Any, Final, NoReturn

from kvorum.errors import InvalidArgument


def _refuse(*_arguments: object, **_keywords: object) -> NoReturn:
    raise InvalidArgument(
        "the data of a session is read-only, because a change of it would not be stored: pass the "
        "new fields to `update`. To prepare them, change the copy dict(session.data)"
    )


class ReadOnlyDict(dict[str, Any]):
    """A dict that cannot be changed, and neither can the lists and dicts that `[]` returns."""

    __slots__ = ()
    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __getitem__(self, name: str) -> Any:
        return _read_only(super().__getitem__(name))

    def get(self, name: str, default: Any = None, /) -> Any:
        return deepcopy(super().__getitem__(name)) if name in self else default

    def items(self) -> Any:
        return {name: self[name] for name in self}.items()

    def values(self) -> Any:
        return {name: self[name] for name in self}.values()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _ReadOnlyList(list[Any]):
    __slots__ = ()
    __setitem__ = __delitem__ = __iadd__ = __imul__ = append = clear = extend = _refuse
    insert = pop = remove = reverse = sort = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


PLAIN_TYPES: Final[dict[type, type]] = {ReadOnlyDict: dict, _ReadOnlyList: list}
"""For code that refuses subclasses, because others can have further data."""


def _read_only(value: Any) -> Any:
    if type(value) is list:
        return _ReadOnlyList(map(_read_only, value))
    return ReadOnlyDict(value) if type(value) is dict else value
