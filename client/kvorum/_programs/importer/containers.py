"""Takes the records out of JSON objects that contain several of them.

    {"header": {...}, "kvs": [...], "count": 2}          etcdctl get -w json
    {"entries": [...], "cursor": null, ...}              kvorum list --json
    {"a": {"value": "x"}}  Success!                      wrangler kv bulk get --local
    {"a": "x"}  Success!                                 wrangler kv bulk get --remote
    {"user:1": {"name": "ann"}}                          any object of keys and values

Records can have fields with the same names, so a name alone does not make an object a container.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from kvorum._programs.importer.formats import Format
from kvorum._programs.importer.json_values import Item
from kvorum._programs.json_lines import records
from kvorum.errors import InvalidArgument

_LISTS: Final = {
    "kvs": ({"header"}, {"count", "more"}),
    "entries": ({"cursor", "complete", "revision"}, {"count"}),
}
"""The fields with a list of records, and their required and optional sibling fields."""


class ListUnpacker:
    """Replaces the output of etcdctl and of `kvorum list --json` by the records in it."""

    def __init__(self, given: Format | None, key_field: str, notes: Counter[str]) -> None:
        self.is_partial = False
        """Whether a list has only a part of the selected records."""
        self._given = given
        self._key_field = key_field or "key"
        self._notes = notes

    def is_long(self, name: str, before: list[tuple[str, Any]]) -> bool:
        """Return whether a field is the list of etcdctl, which can be larger than the memory."""
        return name == "kvs" and self._given is not Format.OBJECT and _is_etcd_header(dict(before))

    def check_other_fields(self, name: str, rest: Item) -> None:
        """Check the sibling fields of a list of records."""
        required, optional = _LISTS[name]
        fields = rest.fields
        is_whole = not fields or required <= fields.keys() <= required | optional
        if not is_whole and self._given is None:
            raise InvalidArgument(
                f"line {rest.line}: the object has records in {name!r}, and the fields"
                f" {', '.join(fields)}: give --format {'etcd' if name == 'kvs' else 'json'} to"
                " import only these records, --format object to store each field as a key, or"
                " --key NAME to store the object under one of its fields"
            )
        self._notes.update(ignored(field) for field in fields if field not in required | optional)
        self.is_partial |= fields.get("more") is True or fields.get("complete") is False

    def unpack(self, items: Iterator[Item]) -> Iterator[Item]:
        """Unpack the lists at the beginning. All items after the first record are records."""
        for item in items:
            if not item.is_element and _is_etcd_header(item.fields):
                continue  # etcdctl omits an empty list
            name = self._find_list(item)
            if name is None:
                yield item
                break
            rest = dict(item.fields)
            listed = rest.pop(name)
            self.check_other_fields(name, Item(item.line, rest))
            yield from (Item(item.line, element, is_element=True) for element in listed)
        yield from items

    def _find_list(self, item: Item) -> str | None:
        fields = item.fields
        if item.is_element or item.is_part or not isinstance(fields, dict):
            return None
        if self._key_field in fields:
            return None
        for name, (required, optional) in _LISTS.items():
            listed = fields.get(name)
            if listed == [] and fields.keys() <= {name} | required | optional:
                return name
            if listed and isinstance(listed, list) and all(map(self._is_record, listed)):
                return name
        return None

    def _is_record(self, content: Any) -> bool:
        return isinstance(content, dict) and self._key_field in content


def _is_etcd_header(fields: Any) -> bool:
    match fields:
        case {"header": {"revision": _}, **rest}:
            return rest.keys() <= {"count", "more"}
    return False


def ignored(field: str) -> str:
    """Return the note about a field that is not imported."""
    return f"ignored values of the field {field[:40]!r}"


def guess_container(sample: list[Item]) -> Format | None:
    """Return OBJECT or CLOUDFLARE if the file is an object whose fields are the keys.

    Args:
        sample: the first items of the file: at least two, if the file has more than one.

    Raises:
        InvalidArgument: both formats are possible.
    """
    if not sample or sample[0].is_element or not isinstance(sample[0].fields, dict):
        return None
    first = sample[0]
    if first.has_success_line and _is_bulk_get(first):
        return Format.CLOUDFLARE
    # An object with the field _id is a record of MongoDB, even if it is the only one.
    has_record_field = first.fields.keys() & (records.FIELDS - {"partition"} | {"_id"})
    if not first.is_part and (len(sample) > 1 or has_record_field):
        return None
    if first.fields and all(map(_is_wrapped_value, first.fields.values())):
        raise InvalidArgument(
            'each field has the form {"value": ...}: give --format cloudflare if this is the output'
            " of `wrangler kv bulk get`, or --format object to store these objects"
        )
    return Format.OBJECT


def unpack_objects(items: Iterator[Item], *, is_guessed: bool) -> Iterator[Item]:
    """Convert each field of an object to an item."""
    for position, item in enumerate(items):
        if is_guessed and position and not item.is_part:
            raise InvalidArgument(
                f"line {item.line}: the file has a second object: select the field of the keys with"
                " --key NAME, or use --format object if each field is a key"
            )
        if not isinstance(item.fields, dict):
            raise InvalidArgument(f'line {item.line}: expected an object such as {{"user:1": 1}}')
        for key, value in item.fields.items():
            yield Item(item.line, {"key": key, "value": value})


def unpack_bulk_get(items: Iterator[Item], notes: Counter[str]) -> Iterator[Item]:
    """Convert the output of `wrangler kv bulk get` to the records of `wrangler kv bulk put`."""
    for item in items:
        if not _is_bulk_get(item):
            yield item
            continue
        for key, found in item.fields.items():
            fields = found if isinstance(found, dict) else {"value": found}
            if fields["value"] is None:
                notes["skipped keys that Cloudflare did not find"] += 1
            else:
                yield Item(item.line, {"key": key, **fields})


def _is_bulk_get(item: Item) -> bool:
    if item.is_element or not isinstance(item.fields, dict):
        return False
    is_record = isinstance(item.fields.get("key"), str) and not item.has_success_line
    return not is_record and all(
        isinstance(value, str | None) or _is_wrapped_value(value) for value in item.fields.values()
    )


def _is_wrapped_value(content: Any) -> bool:
    match content:
        case {"value": str() | None, **rest}:
            return rest.keys() <= {"metadata", "expiration"}
    return False
