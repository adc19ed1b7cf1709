"""Reads the shape of a model from its core schema, in which pydantic has resolved all names."""

from collections.abc import Iterator
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from types import NoneType
from typing import Annotated, Any, Final, NewType, get_args, get_origin
from uuid import UUID

from pydantic import Json, PlainSerializer, TypeAdapter, WrapSerializer

from kvorum.codecs.shapes import Member, Shape

_CLASSES: Final[dict[str, type]] = {
    "str": str,
    "int": int,
    "bool": bool,
    "float": float,
    "decimal": Decimal,
    "uuid": UUID,
    "datetime": datetime,
    "date": date,
    "tuple": tuple,
}
_SERIALIZERS: Final[Any] = (PlainSerializer, WrapSerializer, Json)


def read(model: type) -> Shape:
    """Raises `NameError` if the model names a class that is not defined yet."""
    adapter: TypeAdapter[Any] = TypeAdapter(model)
    if adapter.rebuild(raise_errors=False) is False:
        raise NameError(model.__name__)
    shapes = _Reader(adapter.core_schema).shapes(adapter.core_schema)
    return next((shape for shape in shapes if shape.member), Shape())


class _Reader:
    def __init__(self, root: Any) -> None:
        schemas = list(_schemas_in(root))
        self._definitions = {one["ref"]: one for one in root.get("definitions", ())}
        self._reads_all_aliases = all(
            _reads_alias(name, field) for one in schemas for name, field in _fields(one).items()
        )

    def shapes(self, schema: Any, entered: tuple[str, ...] = ()) -> list[Shape]:
        """`entered` has the references that lead here, because an alias can contain itself."""
        match schema:
            case {"type": "none"}:
                found = []
            case {"type": "definition-ref", "schema_ref": ref}:
                inner = {"type": "none"} if ref in entered else self._definitions[ref]
                found = self.shapes(inner, (*entered, ref))
            case {"type": "list" | "set" | "frozenset", "items_schema": items}:
                found = [one._replace(is_in_list=True) for one in self.shapes(items, entered)]
            case {"type": "literal", "expected": values}:
                found = [Shape(type(one)) for one in values if one is not None]
            case {"type": "model" | "dataclass" | "typed-dict"}:
                kind, member = schema.get("cls", dict), partial(self._member, schema)
                found = [Shape(kind, member, has_validator=_has_validator(kind, schema))]
            case {"type": "dict", "values_schema": values}:
                found = [Shape(dict, lambda name: Member(name, tuple(self.shapes(values))))]
            case {"cls": type() as kind} | {"type": "call", "function": type() as kind}:
                found = [Shape(kind)]
            case _ if alternatives := _alternatives(schema):
                found = [shape for one in alternatives for shape in self.shapes(one, entered)]
            case _:
                found = [Shape(_CLASSES.get(schema["type"], object))]
        if _has_serializer(schema):
            return [_serialized(one, schema.get("serialization", {})) for one in found]
        return found

    def _member(self, owner: Any, name: str) -> Member | None:
        body = owner
        if owner.get("root_model"):
            return Member(None, tuple(self.shapes(owner["schema"]))) if name == "root" else None
        while "schema" in body:  # Validators of the model are around its fields.
            body = body["schema"]
        if (field := _fields(body).get(name)) is None:
            has_extras = owner.get("config", {}).get("extra_fields_behavior") == "allow"
            return Member(name) if has_extras and not hasattr(owner.get("cls"), name) else None
        schema, key = field["schema"], self._key(name, field)
        shapes = tuple(self.shapes(schema))
        member = Member(key, shapes, schema.get("default"), schema.get("default_factory"))
        member = member._replace(is_optional=_is_optional(schema), reads_name=True)
        return _as_annotated(member, owner.get("cls"), name)

    def _key(self, name: str, field: Any) -> str | None:
        """The codec stores a model by its aliases, unless it cannot read one of them back."""
        if field.get("serialization_exclude"):
            return None
        if field.get("serialization_alias", name) == name or not _reads_alias(name, field):
            return name
        alias = field["validation_alias"]  # With several, records can use any of them.
        return alias if isinstance(alias, str) and self._reads_all_aliases else None


def _alternatives(schema: Any) -> list[Any]:
    """The choices of a union, or the schema inside a validator or a default."""
    match schema:
        case {"choices": dict(tagged)}:
            return list(tagged.values())
        case {"choices": choices}:
            return [one[0] if isinstance(one, tuple) else one for one in choices]
        case {"schema": inner} | {"json_schema": inner} | {"lax_schema": inner}:
            return [inner]
        case {"steps": [first, *_]}:
            return [first]
        case {"type": "any" | "function-plain", "serialization": {"schema": annotated}}:
            return [annotated]
    return []


def _is_optional(schema: Any) -> bool:
    match schema:
        case {"type": "default", "default": None}:
            return True
        case {"type": "literal", "expected": values}:
            return None in values
        case {"type": "nullable" | "none" | "any" | "function-plain"}:
            return True
        case {"type": "model" | "dataclass"}:
            return False
    return any(map(_is_optional, _alternatives(schema)))


def _has_validator(kind: type, schema: Any) -> bool:
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators and (decorators.model_validators or decorators.root_validators):
        return True
    return bool(schema.get("post_init") or schema.get("custom_init"))


def _has_serializer(schema: Any) -> bool:
    """pydantic's own serializers, as for `Sequence` or an enum, leave the value as it is."""
    serializer = schema.get("serialization", {"type": "any"})
    is_plain = serializer["type"] in ("any", "str", "int", "float") or "schema" in serializer
    return schema["type"] == "json" or not is_plain


def _serialized(shape: Shape, serializer: Any) -> Shape:
    function, result = serializer.get("function"), serializer.get("return_schema", {})
    results = {one["type"] for one in _alternatives(result) or [result] if one}
    is_number = function is float or results == {"float"}
    is_usual = (is_number and shape.kind in (float, Decimal)) or (
        function is str and shape.kind in (Decimal, UUID, date)
    )
    return shape._replace(has_serializer=True, has_own_format=not is_usual)


def _as_annotated(member: Member, model: Any, name: str) -> Member:
    """For a plain validator or a custom class, the schema describes only the input.

    A serializer of such a class, or in `json_encoders`, writes the usual JSON of the class.
    """
    if not ((field := getattr(model, "__pydantic_fields__", {}).get(name)) and member.shapes):
        return member
    methods = model.__pydantic_decorators__.field_serializers.values()
    is_named = any({name, "*"} & {*one.info.fields} for one in methods) or any(
        map(_names_serializer, (field.annotation, *field.metadata))
    )
    shapes, classes = member.shapes, _leaves(field.annotation)
    is_object = any(one.member for one in shapes)
    if not is_object and all(isinstance(one, type) and one is not Any for one in classes):
        is_scalar = all(issubclass(one, (Enum, *_CLASSES.values())) for one in classes)
        if is_scalar or {one.kind for one in shapes} <= {object, str, int}:
            shapes = tuple(shapes[0]._replace(kind=one, has_serializer=is_named) for one in classes)
    return member._replace(shapes=shapes, names_serializer=is_named)


def _names_serializer(part: Any) -> bool:
    is_one = part is Json or isinstance(part, _SERIALIZERS)
    return is_one or any(map(_names_serializer, get_args(part)))


def _leaves(annotation: Any) -> list[Any]:
    if isinstance(annotation, NewType):
        return _leaves(annotation.__supertype__)
    origin = get_origin(annotation)
    parts = get_args(annotation)[: 1 if origin is Annotated else None]
    if not parts or origin in (tuple, dict) or hasattr(origin, "__value__"):  # a generic alias
        return [origin or annotation]
    return [leaf for part in parts if part is not NoneType for leaf in _leaves(part)]


def _fields(schema: Any) -> dict[str, Any]:
    if schema["type"] == "dataclass-args":
        return {field["name"]: field for field in schema["fields"]}
    return schema["fields"] if schema["type"] in ("model-fields", "typed-dict") else {}


def _reads_alias(name: str, field: Any) -> bool:
    written, accepted = field.get("serialization_alias", name), field.get("validation_alias")
    return written in (name, accepted) or (isinstance(accepted, list) and [written] in accepted)


def _schemas_in(schema: Any) -> Iterator[Any]:
    yield schema
    items = schema.get("items_schema") or schema.get("values_schema") or []
    for inner in (
        *schema.get("definitions", ()),
        *_alternatives(schema),
        *_fields(schema).values(),
        *(items if isinstance(items, list) else [items]),
    ):
        yield from _schemas_in(inner)
