"""Converts pydantic and msgspec models to JSON and back.

pydantic also converts the types that belong to no library, such as dataclasses and `list[UUID]`.
The libraries are imported only when the program uses one of these types. Errors are raised as
`InvalidValue`, because the messages of the libraries can contain the value.

The JSON of a model can lack some of its data: pydantic masks secrets and omits excluded fields.
Each model is therefore decoded again before it is stored, and refused if the result differs.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, is_dataclass
from functools import lru_cache, partial
from typing import Any, Final

from kvorum.codecs.annotations import parts_of
from kvorum.codecs.equality import field_names, is_same
from kvorum.codecs.shapes import Shape
from kvorum.entry import Entry, Page


class InvalidValue(ValueError):
    """Says why a value does not have a type. The message does not contain the value."""


@dataclass(frozen=True, slots=True)
class Model:
    """Converts instances of a class, or of a type that is built from such classes."""

    to_plain: Callable[[Any], Any]
    """Convert an instance to what json can encode. The result can contain NaN, which the encoder
    refuses."""

    from_json: Callable[[bytes], Any]
    """Validate JSON, and return an instance."""

    from_objects: Callable[[Any], Any]
    """Like `from_json`, for decoded JSON that can also contain objects such as times."""


@lru_cache(maxsize=1024)
def model_of(kind: type) -> Model | None:
    """Return the model of a class. None unless it is a dataclass, or belongs to a library.

    Like `model_for`, it raises `InvalidValue` if pydantic is missing or cannot convert the type.
    """
    build = _builder_of(kind) or (_standard_model if _is_dataclass(kind) else None)
    return None if build is None else build(kind)


def names_model(annotation: Any) -> bool:
    """Return whether a type is or contains a model or a dataclass, like `User | None`."""
    return any(_builder_of(part) or _is_dataclass(part) for part in parts_of(annotation))


def model_for(annotation: Any) -> Model:
    """Return the model of any type, also of one without classes of the program."""
    if set(map(_builder_of, parts_of(annotation))) - {None} != {_msgspec_model}:
        return _standard_model(annotation)
    try:
        return _msgspec_model(annotation)
    except (NameError, TypeError) as error:
        raise InvalidValue(f"msgspec cannot convert {name_of(annotation)}: {error}") from None


@lru_cache(maxsize=1024)
def has_library(kind: type) -> bool:
    """Return whether the class belongs to pydantic or msgspec."""
    return _builder_of(kind) is not None


def name_of(kind: Any) -> str:
    """Return the name of a type without modules, which depend on how a program was started."""
    return kind.__name__ if isinstance(kind, type) else re.sub(r"[\w<>]+\.(?=[\w<])", "", str(kind))


def shape_of(kind: type) -> Shape | None:
    """Describe the fields of a model. None if it names a class that is not defined yet."""
    try:
        return _shape_of(kind)
    except NameError:  # Unlike a result, an error is not cached.
        return None


@lru_cache(maxsize=1024)
def _shape_of(kind: type) -> Shape:
    if _builder_of(kind) is _pydantic_model or (_is_dataclass(kind) and model_of(kind)):
        from kvorum.codecs import pydantic_shapes  # noqa: PLC0415 - an optional library

        return pydantic_shapes.read(kind)
    if _builder_of(kind) is _msgspec_model:
        from kvorum.codecs import msgspec_shapes  # noqa: PLC0415 - an optional library

        return msgspec_shapes.read(kind)
    return Shape()


def _is_dataclass(kind: Any) -> bool:
    """A program that stores an entry or a page has forgotten to take their values."""
    return isinstance(kind, type) and is_dataclass(kind) and kind not in (Entry, Page)


def _builder_of(kind: Any) -> Callable[[Any], Model] | None:
    if hasattr(kind, "__pydantic_fields__"):
        return _pydantic_model
    if hasattr(kind, "__struct_config__"):
        return _msgspec_model
    return None


def _standard_model(kind: Any) -> Model:
    """The model of a type that a program can define without pydantic."""
    try:
        from pydantic import PydanticUserError  # noqa: PLC0415 - an optional library
    except ImportError:  # also with pydantic 1
        raise InvalidValue(
            f"{name_of(kind)} needs the library pydantic: run pip install 'pydantic>=2.12'"
        ) from None
    try:
        return _pydantic_model(kind)
    except (NameError, PydanticUserError) as error:
        raise _not_convertible(kind, error) from None


def _not_convertible(kind: Any, error: Exception) -> InvalidValue:
    """The error concerns the type, and no value. Its advice would suit only pydantic's classes."""
    reason = re.split(r"\n|[.;] ", str(error))[0]
    if getattr(error, "code", None) == "class-not-fully-defined":
        reason = "an annotation names a class that its module does not define at run time"
    return InvalidValue(f"pydantic cannot convert {name_of(kind)}: {reason}")


def _pydantic_model(kind: Any) -> Model:
    # A slow import of an optional library. The caller knows that it is installed.
    from pydantic import PydanticUserError, TypeAdapter, ValidationError  # noqa: PLC0415 - above
    from pydantic_core import PydanticSerializationError  # noqa: PLC0415 - see above

    adapter: TypeAdapter[Any] = TypeAdapter(kind)
    declared: dict[str, Any] = getattr(kind, "__pydantic_fields__", {})
    own = (*declared, *_dataclass_fields(kind))
    names = {*own, *(field.alias for field in declared.values())}

    def to_plain(instance: Any) -> Any:
        # By alias, which other readers expect. If a field has only a serialization alias, it cannot
        # be read by this alias, and the second attempt uses the names. Computed fields are left
        # out, because they are not part of the value.
        lost: str | None = None
        for by_alias in (True, False):
            try:
                plain = adapter.dump_python(
                    instance, mode="json", by_alias=by_alias, round_trip=True, warnings="error"
                )
            except PydanticSerializationError:
                wrong = ", ".join(name for name in own if not is_of_its_type(instance, name))
                raise InvalidValue(
                    f"{name_of(kind)} has a field with a wrong type: {wrong}"
                    if own
                    else "it has another type, or one of its parts has"
                ) from None
            except PydanticUserError as error:
                raise _not_convertible(kind, error) from None
            lost = _lost_fields(instance, plain, from_json)
            if lost is None:
                return plain
        raise InvalidValue(f"{name_of(kind)} loses data when it is encoded: {lost}")

    def is_of_its_type(instance: Any, field: str) -> bool:
        try:
            adapter.dump_python(instance, mode="json", include={field}, warnings="error")
        except PydanticSerializationError:
            return False
        return True

    def validated(read: Callable[..., Any], data: Any) -> Any:
        try:
            return read(data, by_alias=True, by_name=True)
        except ValidationError as error:
            details = error.errors(include_url=False, include_context=False, include_input=False)
        # Only the first part of a location, if it is a field: the other parts can be keys of a
        # dict.
        found = {
            f"{place[0]}: {kind}" if place and place[0] in names else kind
            for place, kind in ((detail["loc"], detail["type"]) for detail in details)
        }
        raise InvalidValue(", ".join(sorted(found)))

    from_json = partial(validated, adapter.validate_json)
    return Model(to_plain, from_json, partial(validated, adapter.validate_python))


_SAFE: Final = re.compile(r"Expected `|Object missing required field `")
_PLACE: Final = re.compile(r"at `\$[^`]*`$")


def _msgspec_model(kind: Any) -> Model:
    import msgspec  # noqa: PLC0415 - as above

    decode: Callable[[bytes], Any] = msgspec.json.Decoder(kind).decode

    def to_plain(instance: Any) -> Any:
        plain = msgspec.to_builtins(instance, str_keys=True)
        lost = _lost_fields(instance, plain, from_json)
        if lost is not None:
            raise InvalidValue(f"{name_of(kind)} loses data when it is encoded: {lost}")
        return plain

    def validated(read: Callable[[Any], Any], data: Any) -> Any:
        try:
            return read(data)
        except msgspec.ValidationError as error:
            said = str(error)
        except msgspec.DecodeError:
            raise InvalidValue("it is not JSON") from None
        # Most messages contain only types and locations. The others can contain the value.
        place = _PLACE.search(said)
        raise InvalidValue(
            said if _SAFE.match(said) else f"invalid {place[0]}" if place else "invalid"
        )

    from_json = partial(validated, decode)
    convert = partial(msgspec.convert, type=kind, str_keys=True)
    return Model(to_plain, from_json, partial(validated, convert))


def _lost_fields(instance: Any, plain: Any, from_json: Callable[[bytes], Any]) -> str | None:
    """Return which fields are not in the JSON of the instance; None if it is complete."""
    try:
        read = from_json(json.dumps(plain).encode())
    except InvalidValue as error:
        return str(error)
    # The `==` of a dataclass can ignore fields.
    kind: type = type(instance)
    names = _dataclass_fields(kind)
    if not names and is_same(instance, read):
        return None
    changed = [
        name
        for name in field_names(kind)
        if not is_same(getattr(instance, name), getattr(read, name, None))
    ]
    return ", ".join(changed) or (None if names and type(read) is kind else "its type")


def _dataclass_fields(kind: Any) -> tuple[str, ...]:
    is_standard = _is_dataclass(kind) and not has_library(kind)
    return field_names(kind) if is_standard else ()
