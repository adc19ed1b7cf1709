"""Numbers the writes of a client, so that the cluster applies each of them only once.

A window belongs to one registered client ID. A write gets a number once, and keeps it in all
attempts. The number is *settled* when the write will not be sent again, because it was answered or
its caller has given up. `acknowledged` is the number up to which all writes are settled. It is sent
with each write, and the cluster then deletes the results up to this number. A write whose caller
has given up therefore does not block others.
"""

from kvorum import limits


class Window:
    """The numbers of one client ID, from 1."""

    __slots__ = ("_settled", "abandoned", "acknowledged", "client_id", "last")

    def __init__(self, client_id: int) -> None:
        self.client_id = client_id
        self.last = 0
        """The last number that was assigned."""
        self.acknowledged = 0
        """All writes up to this number are settled."""
        self.abandoned = 0
        """The last write that was given up without an answer. Until a later write acknowledges it,
        the cluster may still apply it."""
        self._settled: set[int] = set()
        """The settled numbers above `acknowledged`."""

    @property
    def is_full(self) -> bool:
        """True if the cluster would refuse the next number, because it is too far ahead."""
        return self.last - self.acknowledged >= limits.MAX_CLIENT_WINDOW

    def take(self) -> int:
        """Return the number of the next write. The window must not be full."""
        self.last += 1
        return self.last

    def settle(self, sequence: int) -> None:
        """Note that the write will not be sent again."""
        if sequence != self.acknowledged + 1:
            self._settled.add(sequence)
            return
        self.acknowledged = sequence
        while self.acknowledged + 1 in self._settled:
            self.acknowledged += 1
            self._settled.remove(self.acknowledged)
