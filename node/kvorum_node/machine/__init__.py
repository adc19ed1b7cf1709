"""The state machine: applies committed log entries to the records of one group.

Every node applies the same entries in the same order, and must reach the same state and the same
results, byte for byte. This package is therefore pure: it uses no clock, randomness, event loop,
network or logging. Its only inputs are committed entries, which contain the time, and the storage
engine with the state that earlier entries have produced.

The modules, in the order in which a write uses them:

    commands.py       decodes the commands of an entry, and stops the node at unknown fields
    clients.py        answers a retried write from its stored result
    transactions/     runs the commands one after the other, each atomically
    records.py        the stored form of a record
    tables.py         collects the changes; horizon.py finds the next record that expires
    machine.py        writes the changes and the new position in the log in one batch
    applied_state.py  that position

The modules for reads and snapshots:

    listing.py        pages of records, with cursor.py for the page tokens
    moved_records.py  the records that writes have moved behind a scan by index
    counting.py       counts the records of a range
    sizes.py          the space that each key uses
    overdue.py        finds the reads that must wait until an expiry is in the log
    touches.py        the keys whose expiry time has changed recently
    readers.py        keeps the state of a read-only transaction while it pauses
    history.py        a record at an earlier revision, and past.py for a range of keys
    content_hash.py   a hash that shows whether two nodes have the same state
    snapshot.py       the whole state as a stream of bytes

The other modules:

    steps.py          lets long work pause
    levels.py         the feature levels
    documents.py      the stored access rules and the namespace map
    history_size.py   an estimate of the size of the history
    usage.py          the size of the records and of the history, if the namespace evicts
    victims.py        the order in which its records are evicted

The machine does not validate commands: requests are checked before they are proposed
(kvorum_node/validation). But it stops the node at a command that it does not know. If it skipped
the command, the state of this node would silently differ from that of the others.
"""

from kvorum_node.machine.commands import FORMAT, UnknownCommand
from kvorum_node.machine.content_hash import HASH_FORMAT, ContentHash, ContentHasher, RowHasher
from kvorum_node.machine.history import History, PastEvent
from kvorum_node.machine.listing import Listing
from kvorum_node.machine.machine import Applied, Machine
from kvorum_node.machine.snapshot import Decoder, SnapshotDamaged, SnapshotReader, Staging
from kvorum_node.machine.transactions.commit import Event, Transition

__all__ = [
    "FORMAT",
    "HASH_FORMAT",
    "Applied",
    "ContentHash",
    "ContentHasher",
    "Decoder",
    "Event",
    "History",
    "Listing",
    "Machine",
    "PastEvent",
    "RowHasher",
    "SnapshotDamaged",
    "SnapshotReader",
    "Staging",
    "Transition",
    "UnknownCommand",
]
