"""Joins serialized calls or replies to the message of a session, and parts to a large reply.

A sender has to serialize each call or reply to learn its size. Joining the results is faster than
copying the objects into a message and serializing them again.
"""

from collections.abc import Sequence
from functools import lru_cache

from kvorumpb.v1.kv_pb2 import Reply, ReplyPart, SessionResponse


@lru_cache(maxsize=1024)
def element_header(size_bytes: int) -> bytes:
    """Return the tag and length before an element of this size in the field with the number 1.

    This field is `calls` in a SessionRequest, and `replies` in a SessionResponse.
    """
    header = bytearray(b"\x0a")
    while size_bytes > 0x7F:
        header.append(size_bytes & 0x7F | 0x80)
        size_bytes >>= 7
    header.append(size_bytes)
    return bytes(header)


class ReplyAssembly:
    """Collects the parts of large replies."""

    def __init__(self) -> None:
        self._arriving: dict[int, tuple[bytearray, int]] = {}
        """The data so far, and the size of the whole reply."""

    def replies_of(self, response: SessionResponse) -> Sequence[Reply]:
        """Return the replies that are complete with this response."""
        replies = response.replies[:]
        if response.HasField("part") and (large := self._take(response.part)) is not None:
            replies.append(large)
        return replies

    def _take(self, part: ReplyPart) -> Reply | None:
        """Add a part. Returns the reply if it is complete."""
        if part.total_bytes:
            self._arriving[part.id] = bytearray(), part.total_bytes
        if part.id not in self._arriving:
            return None
        data, total_bytes = self._arriving[part.id]
        data += part.data
        if len(data) < total_bytes:
            return None
        del self._arriving[part.id]
        return Reply.FromString(data)  # type: ignore[arg-type]  # accepts any buffer
