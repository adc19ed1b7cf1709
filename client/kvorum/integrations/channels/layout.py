"""The keys of a channel layer, and the format of their records. Each of them has a TTL.

    channels:PREFIX:{0}:mailbox:PROCESS        the last `Letter` for a process
    channels:PREFIX:{0}:group:GROUP:!PROCESS   the process has members in the group
    channels:PREFIX:{0}:group:GROUP:CHANNEL    a named channel is a member of the group
    channels:PREFIX:{0}:queue:CHANNEL:ID       a message in a named channel, as MessagePack

The hash tag keeps all keys in one partition, so that one transaction reaches all processes. The
names of groups and channels contain no colons.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Self

import msgpack

from kvorum import keys

REGISTRATION_SECONDS: Final = 600
"""The TTL of the keys that say which processes have members. A process renews them, so this is how
long a killed process gets messages."""


class Letter(NamedTuple):
    """One record of a mailbox. It is stored as an array of MessagePack."""

    kind: Literal["send", "group_send", "group_add", "group_discard", "flush"]
    channel: str = ""
    group: str = ""
    message: bytes = b""

    def encode(self) -> bytes:
        return bytes(msgpack.packb(self))

    @classmethod
    def decode(cls, data: bytes) -> Self:
        return cls(*msgpack.unpackb(data)[: len(cls._fields)])


def process_of(channel: str) -> str | None:
    """Return the process that reads a channel such as `specific.PROCESS!ID`. None: it is named."""
    name, separator, _ = channel.partition("!")
    return name.rpartition(".")[2] if separator else None


@dataclass(frozen=True, slots=True)
class Layout:
    root: str

    @classmethod
    def of(cls, prefix: str) -> Self:
        return cls(f"channels:{keys.escape(prefix)}:{{0}}:")

    def mailbox(self, process: str) -> str:
        return f"{self.root}mailbox:{process}"

    def members(self, group: str) -> str:
        return f"{self.root}group:{group}:"

    def registration(self, group: str, process: str) -> str:
        return f"{self.members(group)}!{process}"

    def queue(self, channel: str) -> str:
        return f"{self.root}queue:{channel}:"

    def processes_in(self, found: Iterable[str]) -> set[str]:
        """Return the processes of those keys that are mailboxes or registrations."""
        processes, mailboxes = set(), self.mailbox("")
        for key in found:
            last = key.rpartition(":")[2]
            if last.startswith("!") or key.startswith(mailboxes):
                processes.add(last.removeprefix("!"))
        return processes
