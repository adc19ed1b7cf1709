"""Which node is the leader, according to the messages of the nodes.

The highest term counts, because a term has at most one leader (Raft, section 5.2). If a leader says
that it is not the leader, the client ignores other nodes that name it for the same term. It still
believes the node itself, whose statement may have been a late message from its time as a candidate.
"""


class LeaderView:
    """What a client knows about the leader. This class does no I/O."""

    def __init__(self) -> None:
        self.term = 0
        self.leader = ""
        """The name of the leader. Empty if none is known."""
        self.address = ""
        self._disclaimed_term = -1

    def observe(self, term: int, leader: str, address: str, *, is_own: bool = False) -> None:
        """Record the leader that a node has named for `term`. It is empty if the node knows none.

        With `is_own`, the node has named itself.
        """
        if term < self.term or (term == self.term and (self.leader or not leader)):
            return
        self.term = term
        known = bool(leader and address) and (is_own or term > self._disclaimed_term)
        self.leader = leader if known else ""
        self.address = address if known else ""

    def disclaim(self) -> None:
        """Forget the leader, because that node has answered that it is not the leader."""
        self._disclaimed_term = self.term
        self.leader = self.address = ""

    def __str__(self) -> str:
        if self.leader:
            return f"{self.leader} ({self.address}) leads term {self.term}"
        return f"no leader known at term {self.term}"
