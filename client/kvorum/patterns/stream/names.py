"""Finds the streams of a store."""

from typing import Final
from urllib.parse import unquote

from kvorum import limits
from kvorum.codecs import encode_key
from kvorum.kv import KV
from kvorum.patterns.shared.arguments import check_positive, check_text
from kvorum.patterns.stream.layout import (
    ROOT,
    STATE,
    in_key,
    prefix_of,
)
from kvorum.toolkit import (
    check_store,
)

_NAME_WINDOW: Final = 1_000


async def stream_names(
    kv: KV, prefix: str = "", *, after: str | None = None, limit: int | None = None
) -> list[str]:
    """Return the names of the streams that begin with `prefix`, in the order of their keys.

    To continue a list with a `limit`, pass its last name as `after`. The call needs up to one round
    trip for each stream, however many entries it has.
    """
    kv, names = check_store(kv), list[str]()
    most = limits.MAX_INTEGER if limit is None else check_positive("limit", limit)
    first = encode_key(ROOT + (check_text("prefix", prefix) and in_key(prefix)))
    start = first if after is None else max(first, encode_key(prefix_of(after)) + b"~")
    end = first + b"\xff"
    while start < end:
        page = await kv.list(start=start, end=end, limit=_NAME_WINDOW, keys_only=True)
        for record in page:
            part, _, rest = record.key.removeprefix(ROOT).partition(":")
            name, start = unquote(part), encode_key(record.key) + b"\0"
            if not (name and rest and record.key.startswith(own := prefix_of(name))):
                continue
            if record.key == own + STATE:
                names.append(name)
                if len(names) == most:
                    return names
            start = max(start, encode_key(own + STATE))
        if page.complete:
            break
    return names
