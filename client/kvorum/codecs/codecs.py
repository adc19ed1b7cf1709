"""The built-in codecs, and the functions that apply a codec to keys, values and records."""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import cache, lru_cache
from inspect import isawaitable
from itertools import repeat
from types import UnionType
from typing import Any, Final, Literal, NoReturn, Protocol, get_origin

from kvorum import limits
from kvorum.codecs.annotations import resolved
from kvorum.codecs.value_models import (
    InvalidValue,
    has_library,
    model_for,
    model_of,
    name_of,
    names_model,
)
from kvorum.entry import Entry, IndexEntry, Page, instant
from kvorum.errors import DecodeError, InvalidArgument, LimitExceeded, how_to_install
from kvorumpb.v1 import command_pb2 as pb
from kvorumpb.v1.kv_pb2 import ListResponse


@dataclass(frozen=True)  # no slots: Codec[User](...) would fail with them
class Codec[T]:
    """Functions that encode and decode a type, for types without a built-in encoding.

        zipped = Codec("zipped", zlib.compress, zlib.decompress)
        await kv.put("log", data, type=zipped)

    An exception of `encode` becomes `InvalidArgument`, and one of `decode` becomes `DecodeError`.
    They contain the class of the exception, but not its message, which can contain the value.
    """

    name: str
    """The name of the type in error messages."""

    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]

    errors: tuple[type[Exception], ...] = (Exception,)
    """The exceptions of `encode` and `decode` that become errors of kvorum. All others pass
    unchanged. Set this if a signal handler of the program raises an exception, for example for a
    time limit, so that it is not mistaken for an invalid value."""


@dataclass(frozen=True, kw_only=True)
class ModelCodec[T](Codec[T]):
    """What `codec_of` returns for the class of a model, and for a dataclass."""

    model: type[T]

    def validate(self, fields: Any, key: str) -> T:
        """Return the model for decoded JSON, which can also contain objects such as times.

        Raises `InvalidArgument`, with the key.
        """
        read: Callable[[Any], T]
        try:  # A strict model accepts the text of a time only from JSON.
            read, data = self.decode, _encode_json(fields)
        except InvalidValue:
            read, data = model_for(self.model).from_objects, fields
        try:
            return read(data)
        except self.errors as error:
            reason = _reason(error)
        raise InvalidArgument(f"the value for {key!r} is not valid as {self.name}: {reason}")


_ERRORS: Final = (
    ArithmeticError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""What a wrong value causes in the built-in codecs, and in the validators of models."""

_MODULES_OF_TYPES: Final = ("datetime", "decimal", "ipaddress", "pathlib", "uuid")


type ValueType = Literal["json", "text", "bytes", "msgpack"] | type[Any] | UnionType | Codec[Any]
"""How a value is encoded and decoded."""

type Typed[T] = type[T] | Codec[T]
"""A value type from which a type checker can infer the type of the decoded value."""

Key = str | bytes
"""A key. A str is encoded as UTF-8."""


def encode_key(key: Key) -> bytes:
    """Return the bytes of a key. Raises `InvalidArgument` or `LimitExceeded` if it is invalid."""
    data = encode_bound(key)
    if not data:
        raise InvalidArgument("a key cannot be empty")
    if len(data) > limits.MAX_KEY_BYTES:
        raise LimitExceeded(
            f"the key {data[:32]!r}... has {len(data)} bytes; at most {limits.MAX_KEY_BYTES} "
            "are allowed: store long data in the value",
            limit="MAX_KEY_BYTES",
            maximum=limits.MAX_KEY_BYTES,
            actual=len(data),
        )
    return data


def encode_bound(key: Key) -> bytes:
    """Encode a prefix, or the start or end of a range. Unlike a key, it can be empty."""
    if isinstance(key, str):
        try:
            return key.encode("utf-8", "surrogateescape")
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"the key {key!r} is not valid text: {error}") from None
    if isinstance(key, bytes):
        return key
    raise InvalidArgument(f"a key must be str or bytes, not {type(key).__name__}")


def decode_key(key: bytes) -> str:
    """Return the str that `encode_key` converts to these bytes."""
    return key.decode("utf-8", "surrogateescape")


def codec_of(value_type: object) -> Codec[Any]:
    """Return the codec of a `ValueType`, which can be an annotation such as `list[User]`.

    Raises `InvalidArgument` if the type is not valid, or its library is not installed.
    """
    if isinstance(value_type, str) and value_type in _CODECS:
        return _CODECS[value_type]
    if isinstance(value_type, Codec):
        return value_type
    match kind := resolved(value_type):
        case "msgpack":
            return _msgpack()
        case type() if (codec := _codec_of_model(kind)) is not None:
            return codec
        case type() if _is_convertible(kind):
            return _codec_of_annotation(kind, "")
        case _ if get_origin(kind):  # pydantic needs the alias to resolve the names in it.
            try:
                return _codec_of_annotation(value_type, str(value_type))
            except TypeError:  # `Annotated` can contain an object without a hash.
                return _codec_of_annotation.__wrapped__(value_type, "")
    raise InvalidArgument(
        'type must be "json", "text", "bytes", "msgpack", a dataclass, a pydantic or msgspec '
        f"model, a type such as list[User], or a kvorum.Codec, not {value_type!r}: "
        f"{_advice_on_type(value_type)}"
    )


def model_codec(annotation: object) -> Codec[Any] | None:
    """Return a codec for a type such as `User`, `list[User]` or `User | None`.

    Return None unless the type contains models or dataclasses, and `codec_of` accepts it. The codec
    reads like that of `codec_of`, but writes any JSON value.
    """
    try:
        decode = codec_of(annotation).decode if names_model(annotation) else None
    except InvalidArgument:  # Encoding such a dataclass gives the reason.
        return None
    return None if decode is None else Codec(str(annotation), JSON.encode, decode, _ERRORS)


def is_model(value: Any) -> bool:
    """Return whether the value is an instance of a pydantic or msgspec model."""
    return has_library(value.__class__)


def _is_convertible(kind: type) -> bool:
    """Whether a class that is no model is a value type, like a NamedTuple or a TypedDict."""
    return kind is not dict and (
        issubclass(kind, Enum | tuple | set | frozenset | dict)
        or kind.__module__.partition(".")[0] in _MODULES_OF_TYPES
        or hasattr(kind, "__get_pydantic_core_schema__")
    )


def _advice_on_type(given: object) -> str:
    """Suggest an alternative for a wrong type that type checkers accept."""
    if given is str:
        return 'for text, use "text"'
    if given is bytes:
        return 'for bytes, use "bytes"'
    if given in (bool, int, float, list, dict):
        return "JSON is the default, so leave it out"
    return "for other types, write a Codec"


def encode_value(value: Any, codec: Codec[Any], key: Key) -> bytes:
    """Return the bytes of a value. Raises `InvalidArgument` or `LimitExceeded`, with the key."""
    try:
        data: object = codec.encode(value)
    except codec.errors as error:
        reason = _reason(error)
    else:
        if isinstance(data, bytes):
            if len(data) > limits.MAX_VALUE_BYTES:
                raise _too_large(data, key)
            return data
        reason = f"its codec returned {data.__class__.__name__}, not bytes"
    # Raised outside of the except block, so that the exception of the codec is not chained: its
    # message can contain the value.
    raise InvalidArgument(f"the value for {key!r} is not valid as {codec.name}: {reason}")


def decode_value[T](data: bytes, codec: Codec[T], key: str) -> T:
    """Return the value of these bytes. Raises `DecodeError`, with the key."""
    try:
        return codec.decode(data)
    except codec.errors as error:
        reason = _reason(error)
    raise DecodeError(
        f"the value of {key!r} is not valid as {codec.name}: {reason}", key=key, type=codec.name
    )


class Names(Protocol):
    """How a collection shows its records: with their ids, and only with its own indexes."""

    @property
    def prefix(self) -> str:
        """The beginning of the names of its indexes."""

    def id_of(self, key: str) -> str: ...


def decode_entry(
    record: pb.Record,
    codec: Codec[Any],
    *,
    keys_only: bool = False,
    index_value: bytes | None = None,
    names: Names | None = None,
) -> Entry[Any]:
    """Convert a record of the store to an entry. Raises `DecodeError` like `decode_value`."""
    key = decode_key(record.key)
    expire_time_ms, index_entries = record.expire_time_ms, record.index_entries
    return Entry(
        key if names is None else names.id_of(key),
        None if keys_only else decode_value(record.value, codec, key),
        record.revision,
        record.created_revision,
        record.version,
        instant(record.update_time_ms),
        instant(expire_time_ms) if expire_time_ms else None,
        record.metadata,
        _decode_index_entries(index_entries[:], names) if index_entries else (),
        None if index_value is None else decode_key(index_value),
        record.lease or None,
    )


def _decode_index_entries(
    entries: list[pb.IndexEntry], names: Names | None
) -> tuple[IndexEntry, ...]:
    prefix = "" if names is None else names.prefix
    decoded: tuple[IndexEntry, ...] = ()
    for one in entries:
        if (index := one.index).startswith(prefix):
            decoded += (IndexEntry(index.removeprefix(prefix), decode_key(one.value), one.unique),)
    return decoded


def decode_page(
    response: ListResponse, codec: Codec[Any], *, keys_only: bool, names: Names | None = None
) -> Page[Any]:
    """Convert a list response of the store to a page. Raises `DecodeError` like `decode_value`."""
    values: Iterable[bytes | None] = response.index_values[:] or repeat(None)
    entries = [  # Iterating over a repeated field ends with a slow IndexError.
        decode_entry(record, codec, keys_only=keys_only, index_value=value, names=names)
        for record, value in zip(response.records[:], values, strict=False)
    ]
    return Page(
        entries=tuple(entries),
        cursor=response.next_page_token or None,
        complete=not response.next_page_token,
        revision=response.revision,
        count=response.count if response.HasField("count") else None,
        at=instant(response.now_ms),
        newest_revision=response.newest_revision if response.HasField("newest_revision") else None,
    )


def _too_large(data: bytes, key: Key) -> LimitExceeded:
    return LimitExceeded(
        f"the value for {key!r} has {len(data)} bytes; at most {limits.MAX_VALUE_BYTES} "
        "are allowed: split it into several keys, or store it in chunks with "
        "kvorum.patterns.chunked",
        limit="MAX_VALUE_BYTES",
        maximum=limits.MAX_VALUE_BYTES,
        actual=len(data),
    )


def _reason(error: Exception) -> str:
    return str(error) if isinstance(error, InvalidValue) else error.__class__.__name__


def _keep_messages[A, B](work: Callable[[A], B]) -> Callable[[A], B]:
    """Keep the error messages of built-in codecs: json, msgpack and str do not show values."""

    def working(given: A) -> B:
        try:
            return work(given)
        except (ArithmeticError, RecursionError, TypeError, ValueError) as error:
            raise InvalidValue(str(error) or error.__class__.__name__) from None

    return working


_BUFFERS: Final = (bytes, bytearray, memoryview)


def _advice(value: object) -> str:
    """Suggest what to do with a value that cannot be encoded."""
    if isawaitable(value):
        return ": await it first"
    if isinstance(value, _BUFFERS):
        return ': use type="bytes", or "msgpack" for bytes within other values'
    return ": convert it first, or make it a field of a dataclass or a model"


def _to_supported(value: Any) -> Any:
    """Convert an object that json and msgpack do not support. Models become their JSON."""
    model = model_of(value.__class__)
    if model is None:
        raise InvalidValue(f"{value.__class__.__name__} is not supported{_advice(value)}")
    return model.to_plain(value)


_SEQUENCES: Final = (list, tuple)
_MAPPINGS: Final = (dict, Mapping)  # The test for `dict` is faster.
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))


def _check_keys(value: Any) -> None:
    """Reject keys other than str: json silently converts them, and msgpack cannot read them."""
    waiting: list[Iterable[Any]] = [(value,)]
    while waiting:
        for item in waiting.pop():
            if type(item) in _SCALARS:  # `isinstance` is slow if it fails.
                continue
            if type(item) is not dict and isinstance(item, _SEQUENCES):
                waiting.append(item)
            elif isinstance(item, _MAPPINGS):
                for key in item:
                    if not isinstance(key, str):
                        raise InvalidValue(
                            f"the keys of a dict must be str, not {key.__class__.__name__}"
                        )
                waiting.append(item.values())


_write_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_to_supported
).encode


@_keep_messages
def _encode_json(value: Any) -> bytes:
    data = _write_json(value).encode()
    _check_keys(value)  # after encoding, which fails for circular references
    return data


@_keep_messages
def _encode_text(value: Any) -> bytes:
    if not isinstance(value, str):
        raise InvalidValue(f"it is {value.__class__.__name__}, not str")
    return value.encode()


def _encode_bytes(value: Any) -> bytes:
    if not isinstance(value, _BUFFERS):
        raise InvalidValue(f"it is {value.__class__.__name__}, not bytes")
    return bytes(value)


def _refuse_constant(name: str) -> NoReturn:
    raise InvalidValue(f"{name} is not JSON")


_JSON_DECODER: Final = json.JSONDecoder(parse_constant=_refuse_constant)


@_keep_messages
def _decode_json(data: bytes) -> Any:
    text = data.decode()
    if text.strip() == text:  # `decode` needs as long for the spaces as for a small value.
        value, end = _JSON_DECODER.raw_decode(text)
        if end == len(text):
            return value
    return _JSON_DECODER.decode(text)


JSON: Final[Codec[Any]] = Codec("json", _encode_json, _decode_json, _ERRORS)
"""The codec of "json". Its functions raise a `ValueError` that does not contain the value."""

TEXT: Final[Codec[str]] = Codec("text", _encode_text, _keep_messages(bytes.decode), _ERRORS)
BYTES: Final[Codec[bytes]] = Codec("bytes", _encode_bytes, bytes, _ERRORS)

_CODECS: Final[dict[str, Codec[Any]]] = {codec.name: codec for codec in (JSON, TEXT, BYTES)}


@cache
def _msgpack() -> Codec[Any]:
    try:
        import msgpack  # noqa: PLC0415 - an optional library
    except ModuleNotFoundError:
        raise InvalidArgument(
            f'type="msgpack" needs the library msgpack: {how_to_install("msgpack")}'
        ) from None

    @_keep_messages
    def encode(value: Any) -> bytes:
        data: bytes = msgpack.packb(value, datetime=True, default=_to_supported)
        _check_keys(value)
        return data

    @_keep_messages
    def decode(data: bytes) -> Any:
        return msgpack.unpackb(data, timestamp=3)

    return Codec("msgpack", encode, decode, _ERRORS)


@lru_cache(maxsize=1024)
def _codec_of_model(kind: type) -> Codec[Any] | None:
    model = _for_argument(model_of, kind)
    if model is None:
        return None

    def encode(value: Any) -> bytes:
        if not isinstance(value, kind):
            raise InvalidValue(f"it is {value.__class__.__name__}")
        return _encode_json(value)

    return ModelCodec(kind.__name__, encode, model.from_json, _ERRORS, model=kind)


@lru_cache(maxsize=1024)
def _codec_of_annotation(annotation: Any, _text: str) -> Codec[Any]:
    """The text separates `A | B` from `B | A` in the cache. They can read other classes."""
    model = _for_argument(model_for, annotation)

    def encode(value: Any) -> bytes:
        return _encode_json(model.to_plain(value))

    return Codec(name_of(annotation), encode, model.from_json, _ERRORS)


def _for_argument[T](build: Callable[[Any], T], value_type: object) -> T:
    try:
        return build(value_type)
    except InvalidValue as error:
        raise InvalidArgument(str(error)) from None
