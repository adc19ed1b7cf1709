"""Decodes the commands of an entry.

An entry only runs if this version knows every field in it, in both branches of a transaction. A
node therefore stops at the same entry independent of its state, and of the branch that would run. A
newer version adds fields for everything new: a kind of command, operation or check, or a setting of
an existing operation. Protobuf would parse and keep such a field, and this version would ignore it.

Two cases are not unknown fields: a new value of an enum, and a oneof that is not set, which
validation refuses. They raise UnknownInstruction when they would be executed. If they are not
executed, they have no effect in any version. In all cases, no part of the entry reaches the engine.
"""

from typing import Final

from google.protobuf.message import DecodeError

from kvorum import limits
from kvorum.errors import StorageError
from kvorum_node.machine import levels
from kvorum_node.raft.types import Entry
from kvorum_node.unknown_fields import has_unknown_fields, is_all_known
from kvorumpb.v1.command_pb2 import CommandBatch

FORMAT: Final = 9
"""The highest CommandBatch.format. Each format adds commands to the lower ones."""

UNDERSTOOD: Final = range(1, FORMAT + 1)
"""The formats that this version can read."""


class UnknownCommand(StorageError):
    """A committed entry contains a command that this version does not know. The node must stop."""

    reason = "UNKNOWN_COMMAND"


class UnknownInstruction(Exception):
    """Raised instead of running a command, operation, check or algorithm that is unknown."""


def format_at(feature_level: int) -> int:
    """The format of a new entry, which each member of a cluster with this level can read."""
    return FORMAT if feature_level >= levels.STREAM_EXPIRY else 8


def decode_batch(entry: Entry) -> CommandBatch:
    """Decode an entry of kind COMMANDS. Raises UnknownCommand."""
    try:
        batch = CommandBatch.FromString(entry.data)
    except DecodeError as error:
        raise UnknownCommand(
            f"entry {entry} is not a batch of commands: its {len(entry.data):,} bytes cannot be "
            "decoded. The node stops, since it cannot skip what other nodes may have applied"
        ) from error
    if batch.format not in UNDERSTOOD:
        raise UnknownCommand(
            f"entry {entry} has format {batch.format}, and this version knows 1 to"
            f" {UNDERSTOOD[-1]}. The node stops; run the version that the other nodes run"
        )
    if not _has_known_fields(batch, entry.data):
        raise UnknownCommand(
            f"a command of entry {entry} has a field that this version does not know. The node "
            "stops, since it cannot skip what other nodes may have carried out; run the version "
            "that they run"
        )
    return batch


def _has_known_fields(batch: CommandBatch, data: bytes) -> bool:
    """Whether `batch`, parsed from `data`, has no unknown fields. May modify the batch."""
    if len(data) <= limits.MAX_BATCH_BYTES:  # Measuring the size of a large batch would copy it.
        if is_all_known(batch, data):
            return True
        batch = CommandBatch.FromString(data)
    return not has_unknown_fields(batch)
