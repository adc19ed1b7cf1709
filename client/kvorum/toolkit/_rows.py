"""The lists of collections. A record is converted only once, when its caller knows into what."""

from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any

from kvorum import codecs
from kvorum._calls.arguments import check_limit, set_consistency
from kvorum._calls.pages import list_call, pages_ahead, read_list
from kvorum.codecs import Codec, Names, decode_entry
from kvorum.entry import Entry, Page, UpTo
from kvorum.kv import KV
from kvorumpb.v1.kv_pb2 import ListResponse


class Rows:
    """A page as the store has sent it. The attributes are those of `Page`."""

    def __init__(self, response: ListResponse, *, keys_only: bool) -> None:
        self._response, self._keys_only = response, keys_only
        self.revision, self.count = response.revision, response.count
        self.cursor = response.next_page_token or None
        self.complete = self.cursor is None

    def __len__(self) -> int:
        return len(self._response.records)

    def companion(self) -> Entry[bytes] | None:
        record = self._response.companion
        return decode_entry(record, codecs.BYTES) if record.revision else None

    def moved_keys(self) -> list[str]:
        return [codecs.decode_key(key) for key in self._response.moved_keys[:]]

    def page(self, codec: Codec[Any], names: Names | None = None) -> Page[Any]:
        return codecs.decode_page(self._response, codec, keys_only=self._keys_only, names=names)

    def index_values(self, prefix: str, *, only_ends: bool = False) -> list[str]:
        """The values by which the keys with the prefix were found, or the first and last key."""
        records, values = self._response.records, self._response.index_values
        positions = (0, -1) if only_ends and records else range(len(records))
        start = codecs.encode_bound(prefix)
        return [
            codecs.decode_key(values[at]) for at in positions if records[at].key.startswith(start)
        ]

    def records(
        self, codec: Codec[Any], names: Names, is_record: Callable[[Entry[Any]], bool]
    ) -> Iterator[Entry[Any]]:
        """`is_record` decides about the keys that have a colon after the prefix."""
        start = len(codecs.encode_bound(names.prefix))
        for one in self._response.records[:]:
            if one.key.rfind(b":") < start or is_record(decode_entry(one, codec, keys_only=True)):
                yield decode_entry(one, codec, names=names)


async def read_rows(
    kv: KV,
    timeout: float | None,
    *,
    companion: str | None = None,
    moved_since: int | None = None,
    **options: Any,
) -> Rows:
    """Like `KV.list`. kv.proto describes the further arguments."""
    call = list_call(**options)
    request = call.list
    if companion is not None:
        request.index.companion_key = codecs.encode_key(companion)
    if moved_since is not None:
        request.index.moved_since = moved_since
    set_consistency(request, kv._consistency, None)  # noqa: SLF001 - only patterns need this
    response = await read_list(kv._send, call, options["limit"], kv._seconds(timeout))  # noqa: SLF001 - as above
    return Rows(response, keys_only=request.keys_only)


def scan_rows(kv: KV, timeout: float | None, **options: Any) -> AsyncGenerator[Rows]:
    """Like `KV.scan`, but yield the pages. `timeout` applies to each of them."""
    options["limit"] = UpTo(check_limit(options["limit"]))
    return pages_ahead(lambda cursor: read_rows(kv, timeout, cursor=cursor, **options))
