"""What a model declares about its fields, in a form that is the same for all libraries."""

from collections.abc import Callable
from typing import Any, NamedTuple


class Shape(NamedTuple):
    """One class that a value, or an element of its list, can have."""

    kind: type = object
    """`object` if the model does not say it."""
    member: Callable[[str], Member | None] | None = None
    """Finds a field by its name. It is a function, because a model can contain itself."""
    is_in_list: bool = False
    has_serializer: bool = False
    """Whether a function of the program writes its JSON."""
    has_own_format: bool = False
    """Whether that function may write something else than the usual text or number."""
    has_validator: bool = False
    """Whether a function of the program can set its fields when it is read."""


class Member(NamedTuple):
    """A field of a model, or a key of a mapping."""

    key: str | None
    """Its name in the JSON. None if it has none, or not always the same."""
    shapes: tuple[Shape, ...] = (Shape(),)
    """The alternatives of its annotation, without None."""
    default: Any = None
    factory: Callable[[], Any] | None = None
    names_serializer: bool = False
    """Whether the model itself gives it a serializer, and not an alias or a `TypedDict`."""
    is_optional: bool = True
    """False if it cannot be None."""
    reads_name: bool = False
    """Whether the JSON can also have it under its name, instead of the `key`."""
