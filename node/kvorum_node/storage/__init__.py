"""Everything that a node keeps on disk.

A data directory has *engines*, which are ordered maps of bytes. One engine has the Raft logs of all
groups, and is synced before the node acknowledges an entry. Each group has an engine for its state.
It is synced rarely, because the node can apply the log again after a crash.

The modules, in the order to read them:

    engine.py          the interface of an engine, and what a crash may lose
    layout.py          the meaning of every key
    raft_log.py        the log of one group
    state_database.py  the state of one group, which the files of a snapshot can replace
    data_directory.py  the identity, the lock and the engines of a directory
    state_folders.py   the folders of the states in a directory
    known_peers.py     the directory IDs of the peers
    memory.py          an engine in memory, which is also the model of the interface
    rocks/             the engine on RocksDB
    checkpoint.py      the files of an engine as a stream, for snapshots and backups
    rewrites.py        when the files of the states are rewritten to free disk space
    forked_rocksdb.py  protects forked processes from the RocksDB of their parent
    sync_mark.py       detects that RocksDB has lost synced writes
    memory_budget.py   how much memory RocksDB may use
    file_budget.py     how many files the databases and the connections may keep open
    directory_lock.py  creates and locks a directory, and notices if it is moved or deleted
    pinned_folder.py   a path that keeps leading to the same folder
    file_owner.py      gives the files of root to the user of the store
    lock_owner.py      describes the process that has a directory open
    sharing_folder.py  the sockets and locks of processes that share a directory

Rules:
- Stored bytes keep their meaning forever. A new format needs a new number
  (architecture/storage.md).
- A failed disk or damaged data raises StorageError, and the node stops. It never retries a write.
- Only rocks/ imports RocksDB. This file imports nothing, so `memory:` works without RocksDB.
"""
