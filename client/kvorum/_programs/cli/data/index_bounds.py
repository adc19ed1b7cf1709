"""Converts the names and values of `kvorum list --index` to the form that a collection stores."""

from contextlib import suppress

from kvorum import KV
from kvorum._programs.importer.columns import parse_cell
from kvorum.errors import DecodeError, InvalidArgument, PermissionDenied
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.indexes import CATALOG
from kvorum.patterns.collection.values import encode, fold
from kvorum.patterns.collection.versions import Version


async def stored_bounds(
    kv: KV, index: str, prefix: str, value: str | None, revision: int | None
) -> tuple[str, str | None]:
    """Return the prefix and the value. Raises `InvalidArgument` if they cannot match any entry."""
    definition = await _definition(kv, index, revision)
    if definition is None:
        return prefix, value
    if len(definition.types) > 1:
        raise InvalidArgument(
            f"the values of {index!r} are tuples: list the whole index, or use Collection.find"
        )
    kind = next(iter(definition.types), None)
    if definition.ignore_case or kind == "uuid":
        prefix, text = fold(prefix), value and fold(value)
    else:
        text = value

    async def exists(start: str, stored: str | None) -> bool:
        page = await kv.list(
            start, index=index, value=stored, limit=1, keys_only=True, revision=revision
        )
        return bool(page.entries)

    # A model can have text in an index of any type. Only numbers are stored like other text.
    if kind not in ("float", "decimal") and await exists(prefix, text):
        return prefix, text
    is_text = kind in (None, "text", "date", "uuid")
    if value is not None:
        for one in ("integer", "boolean", "time") if is_text else (str(kind),):
            with suppress(InvalidArgument, ValueError):
                typed = Definition(unique=False, fields=None, types=(one,))
                stored = encode(typed.convert(parse_cell(value, one), index), index)
                if not is_text or await exists(prefix, stored):
                    return prefix, stored
    if is_text:
        return prefix, text
    raise InvalidArgument(f"{index!r} is {definition}: give a --value of this type")


async def _definition(kv: KV, index: str, revision: int | None) -> Definition | None:
    collection, _, name = index.partition(":")
    if name:
        with suppress(DecodeError, InvalidArgument, PermissionDenied):
            entry = await kv.get(f"{CATALOG}:{collection}", revision=revision, type="bytes")
            return Version.parse(entry).indexes.get(name)
    return None
