"""The storage engine on RocksDB. Only this package imports rocksdict.

engine.py      the engine, and what a crash may lose
options.py     the options of a database
scan.py        reads a range of keys
key_lists.py   lets scans of small ranges avoid tombstones
compaction_space.py      limits compactions to the free space of the disk
errors.py      converts the exceptions of rocksdict
"""

from kvorum_node.storage.rocks.engine import RocksEngine, Role, SharedMemory
from kvorum_node.storage.rocks.options import MIN_BLOB_BYTES

__all__ = ["MIN_BLOB_BYTES", "RocksEngine", "Role", "SharedMemory"]
