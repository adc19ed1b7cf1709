"""All limits of kvorum, for clients and nodes.

A request beyond a limit raises `LimitExceeded`, which contains the name of the limit, the maximum
and the actual size. Nothing is truncated. The last word of each name is the unit. Sizes count the
stored bytes, after values have been encoded.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# Records and transactions.
MAX_KEY_BYTES: Final = 8 * KIB
MAX_VALUE_BYTES: Final = 25 * MIB
MAX_TRANSACTION_OPERATIONS: Final = 1024
"""Checks and the operations of both branches together."""
MAX_TRANSACTION_BYTES: Final = 32 * MIB
MAX_METADATA_BYTES: Final = 4 * KIB
MAX_INDEX_ENTRIES: Final = 64
"""For each record."""
MAX_INDEX_NAME_BYTES: Final = 256
MAX_INDEX_VALUE_BYTES: Final = 4 * KIB
MAX_TTL_MS: Final = 100 * 366 * 24 * 3600 * 1000
"""100 years."""

DEFAULT_TRANSACTION_ATTEMPTS: Final = 32
"""How often the body of a `KV.transaction` can run."""

# The work of a transaction. These limits are checked when the log entry is applied, and all nodes
# must get the same result. They are therefore part of the meaning of stored log entries, and must
# never change.
MAX_RESULT_BYTES: Final = 32 * MIB
"""For all records that one transaction returns: keys, values, metadata, index entries, and some
bytes of overhead for each."""
MAX_RANGE_RECORDS: Final = 10_000
"""For each check or operation on a range."""
MAX_APPENDED_ENTRIES: Final = 1_024
"""For all streams in one branch of a transaction."""
MAX_EXTRA_TRIMMED_ENTRIES: Final = 100
"""How many more entries an append deletes than it adds, while a stream is too long."""
MAX_UNCHANGED_EVENTS: Final = 10_000
"""How many changes a check of `unchanged_since` can examine."""
MAX_TRANSACTION_RECORDS: Final = 20_000
"""For all checks and operations on ranges in one transaction together: up to a second of work. Each
examined change, each deleted index entry, each `RANGE_LOOK_BYTES` of a value and each
`RATE_LIMIT_LOOK_BYTES` of the state of a rate limit also count as one record."""
MAX_ABSENT_KEYS: Final = 20_000
"""For all lists at a revision in a transaction that writes: the keys that they skip, because they
existed only before or after that revision. Later writes wait for this work."""
RANGE_LOOK_BYTES: Final = 16 * KIB
RATE_LIMIT_LOOK_BYTES: Final = 128
MAX_REPLACED_BYTES: Final = 64 * MIB
"""For all records that one transaction replaces or deletes. They move to the history in a single
write to the database."""
MAX_ENTRY_REPLACED_BYTES: Final = 128 * MIB
"""The same for all transactions in one log entry. A transaction beyond this limit has to be
retried."""
MAX_READING_TRANSACTIONS: Final = 4
"""How many writing transactions with `get` or `list` a group runs without reserving memory. Each
further one reserves the size of the records that it reads."""

# Lists.
MAX_LIST_BYTES: Final = 256 * MIB
"""For the entries that one call returns, with 500 bytes of overhead for each. `scan` has no
limit."""
MAX_PAGE_RECORDS: Final = 10_000
"""For the `limit` of a list, and for one message."""
MAX_PAGE_BYTES: Final = 4 * MIB
"""For one message of a list: gRPC clients receive up to 4 MiB by default. A single record can be
larger, and is then the only one in its message. The client reads as many messages as it needs."""
DEFAULT_PAGE_RECORDS: Final = 1_000
MAX_LONG_LISTS: Final = 4
"""How many lists that count by index a node runs at a time. Further ones are refused. It also runs
this number of other reads that take long, and further ones wait."""

MAX_FIRST_REVISION: Final = 10**15
"""The highest revision that an operator can choose for a restore. It is below the time in
microseconds, at which a later restore continues by default."""

# The values of `add`.
MIN_INTEGER: Final = -(2**63)
MAX_INTEGER: Final = 2**63 - 1

# Rate limits.
MAX_RATE_LIMITS: Final = 16
"""For each operation."""
MAX_RATE_LIMIT: Final = 1_000_000_000
MAX_SLIDING_LOG_LIMIT: Final = 10_000
"""For the algorithm `sliding_log`, which stores each event in 1 to 8 bytes. The other algorithms
store only a few numbers."""
MAX_RATE_WINDOW_MS: Final = 366 * 24 * 3600 * 1000

# Leases of keys. These limits are part of the meaning of stored log entries, and must never change.
MAX_LEASES: Final = 100_000
"""For each namespace or partition."""
MAX_LEASE_KEYS: Final = 10_000
"""For each lease, so that one revision can always delete its keys. Each index entry counts as one
more key, and so does each full KiB of the key, the metadata and the index entries of a record."""
MAX_EXPIRING_LEASE_KEYS: Final = 200
"""After this number of expired leases and their keys, a log entry leaves further leases to the next
entries."""

# Exactly-once writes.
MAX_CLIENTS: Final = 10_000
"""If there are more clients, the cluster forgets the one that has been idle longest."""
MAX_CLIENT_WINDOW: Final = 65_536
"""How many unacknowledged writes a client can have. The cluster stores their results."""
MAX_REMEMBERED_RESULT_BYTES: Final = 4 * KIB
"""If the result of a write is larger, the cluster only remembers that the write was applied."""
MAX_CLIENT_RESULT_BYTES: Final = 4 * MIB
"""For all results of one client. For further results, the cluster only remembers that the writes
were applied."""
MAX_CLIENTS_BYTES: Final = 64 * MIB
"""For all clients together. Beyond this, the cluster forgets the client that has been idle
longest."""

# Namespaces.
MAX_NAMESPACE_NAME_CHARACTERS: Final = 63
DEFAULT_REPLICAS: Final = 3
MAX_REPLICAS: Final = 7
"""For each group of a namespace."""
MAX_PARTITIONS: Final = 64
MAX_GROUPS: Final = 1_024
"""For all namespaces of a cluster. Each partition counts as one."""
MAX_NODE_REPLICAS: Final = 256
"""For each node, besides that of `default`. Each replica has a database with memory and files."""

# History.
DEFAULT_HISTORY_SECONDS: Final = 3600
"""How long earlier revisions can be read and watched."""
MAX_HISTORY_SECONDS: Final = MAX_TTL_MS // 1000
"""Stands for a history that is kept until it is compacted: `history=math.inf`."""
MAX_COMPACTION_EVENTS: Final = 10_000
"""How many events of the history one command deletes."""
MAX_SWEEP_RECORDS: Final = 1_000
"""How many expired records one command deletes."""
MAX_SWEEP_BYTES: Final = 1 * MIB
"""A command stops deleting expired records after this size, because the records move to the
history. This is part of the meaning of stored log entries, and must never change."""

# Watches.
MAX_WATCHES: Final = 500_000
"""For each namespace or partition on a node. The memory of the node can allow fewer."""
MIN_PROGRESS_INTERVAL_MS: Final = 100
DEFAULT_PROGRESS_INTERVAL_MS: Final = 5_000
MAX_PROGRESS_INTERVAL_MS: Final = 3_600_000
MAX_RECENT_TOUCH_BYTES: Final = 1 * MIB
"""The memory in which a node remembers the keys of the newest touches, for `KV.touches`."""
MAX_WATCH_PENDING_REVISIONS: Final = 2_048
"""How many revision numbers a node remembers for a watch that is behind. Further changes are read
from the history."""
MAX_PENDING_REVISIONS: Final = 1_000_000
"""For all watches of a node together. Beyond this, each watch still has
`MIN_WATCH_PENDING_REVISIONS`."""
MIN_WATCH_PENDING_REVISIONS: Final = 64
MAX_WATCH_CACHE_BYTES: Final = 16 * MIB
"""For the newest changes, which a node can report without reading the history."""
MAX_WATCH_MESSAGE_BYTES: Final = 256 * KIB
"""A message of this size gets no further updates. The last update can exceed the limit."""
MAX_WATCH_PART_BYTES: Final = 5 * MIB // 2
"""For the values in one message. A larger change is sent in parts, so that a slow client needs no
more memory. Together with keys, index entries and the updates before it, the message stays below 4
MiB, which gRPC clients receive by default."""
MAX_WATCH_UPDATES: Final = 256
"""For each message of a watch stream, and for the requests in a batch."""
MAX_UNREAD_WATCH_BYTES: Final = 512 * KIB
"""A watch on a shared stream pauses after this size, until its reader has taken the changes. The
last revision can exceed the limit."""
MAX_WATCH_SCAN_EVENTS: Final = 1_000
"""How many events of the history a node examines before it serves other calls."""

# Messages.
MAX_MESSAGE_BYTES: Final = 40 * MIB
"""For a gRPC message: the largest transaction and some overhead."""
MAX_ERROR_BYTES: Final = 7 * KIB
"""For the error of a unary call in the trailing metadata. Longer keys and values are truncated in
it. gRPC clients accept 8 KiB of metadata, and gRPC and proxies need a part of it."""
MAX_BATCH_BYTES: Final = 1 * MIB
"""A batch of this size gets no further elements: calls in a message, commands in a log entry, or
log entries in a message."""
MAX_BATCH_CHANGES: Final = 1024
"""How many records, index entries and rate limits the commands in one log entry may change, unless
it has only one command. A node writes all these changes to its database without a pause."""
MAX_BATCH_CALLS: Final = 128
"""How many calls an embedded store executes together."""
MAX_MESSAGE_CALLS: Final = 512
"""For one message of a session. More calls would hardly reduce the overhead per call, but other
clients of the node would wait longer."""
MAX_PART_BYTES: Final = 256 * KIB
"""For the parts of replies above `MAX_BATCH_BYTES`, and for the first parts of such calls. Later
parts of a call grow up to `MAX_BATCH_BYTES`, unless the link is slow. A small call waits for at
most one part, which takes 2 to 8 ms at 1 Gbit/s."""
MAX_LARGE_CALLS: Final = 2
"""How many calls a session sends in parts at a time. One is sent while another one is committed."""
MAX_SNAPSHOT_CHUNK_BYTES: Final = 1 * MIB
"""For the parts in which nodes send and write a snapshot."""
MAX_SNAPSHOTS_BEING_SAVED: Final = 2
"""How many backups a node sends at a time. While it sends one, data that changes is stored
twice."""

# The memory of a node for its clients. Beyond these limits, it answers with `Overloaded`. Calls,
# arrivals and replies share a quarter of `memory_bytes`, so each can get less than its limit.
MAX_UNCOMMITTED_BYTES: Final = 128 * MIB
MAX_LARGE_ENTRIES: Final = 2
"""How many log entries with a command above `MAX_BATCH_BYTES` a leader processes at a time. One is
written while another one is applied. A small write waits for at most this number of them."""
MAX_CALL_BYTES_UNDER_WAY: Final = 128 * MIB
"""For calls, from their first part to their answer. This is the same as `MAX_UNCOMMITTED_BYTES`, so
that large calls are refused before their data has arrived, and almost never after it."""
MAX_ARRIVING_REQUESTS: Final = 32
"""How many requests of unary calls a node receives at a time, because each of them can be large.
With a lower limit, small calls reach the dispatcher one after another, and fewer of them share a
log entry."""
MAX_ARRIVAL_BYTES: Final = 160 * MIB
"""For messages of sessions that wait for memory, and for unary requests that arrive slowly. The
size of such a request is unknown until it is complete, so it counts as `MAX_MESSAGE_BYTES`."""
MAX_REPLY_BYTES_UNDER_WAY: Final = 128 * MIB
"""For replies and the events of watches, until they are sent. Either kind can exceed the limit
while it uses less than an eighth of the budget."""
MAX_SESSION_CALLS: Final = 8192
"""If a session has this number of unanswered calls, the node stops reading from it."""

# Access control. All users and roles are stored together, and every change writes all of them to
# the log.
MAX_USERS: Final = 1_000
MAX_ROLES: Final = 1_000
MAX_ROLE_PERMISSIONS: Final = 100
MAX_USER_TOKENS: Final = 10
MAX_ACCESS_BYTES: Final = MIB
"""For all users, roles and tokens together."""

# The gateway for etcd's API.
DEFAULT_ETCD_REQUEST_BYTES: Final = 3 * MIB // 2
"""For one request, as in etcd."""
MAX_ETCD_OPERATIONS: Final = 128
"""For the comparisons of a transaction, and for each of its branches, as in etcd."""
DEFAULT_ETCD_MEMORY_BYTES: Final = 1024 * MIB
"""For the process of a gateway. It refuses calls and watches that would need more."""
MAX_ETCD_RANGE_BYTES: Final = 256 * MIB
"""For the records of one response, with 200 bytes of overhead for each, if the gateway has enough
memory."""
MAX_ETCD_RUNNING_BYTES: Final = 256 * MIB
"""For the requests of all running calls of a gateway. Further calls are refused."""
MIN_ETCD_CALL_BYTES: Final = 16 * KIB
"""Each call and each stream counts as at least this size."""
MAX_ETCD_SILENT_SECONDS: Final = 300
"""How long an HTTP client of a gateway may send no request, or leave a response unread. This is
longer than clients keep an idle connection, so that they never write to one that was closed."""
MAX_ETCD_JSON_REQUESTS: Final = 1_000
"""How many requests of a stream the body of one HTTP request can have."""
MAX_ETCD_JSON_VALUES: Final = 16_000
"""For the body of one HTTP request: each object, each list and each comma counts. A transaction
with all fields of all its operations has about a third of this."""
MAX_ETCD_TOKENS: Final = 256
"""For how many tokens a gateway keeps a connection to the cluster. It closes the one that has been
idle longest, and refuses a further token if all have running calls."""

# Files and stdin.
MAX_SETTINGS_FILE_BYTES: Final = 8 * MIB
"""For the settings of a node, the file of `apply`, a .env file, a token, and a file in PEM."""
MAX_INPUT_BYTES: Final = 64 * MIB
"""For a value on stdin. A row of a CSV file and a line of the shell can have as many characters."""
MAX_SHELL_WORD_CHARACTERS: Final = 256 * KIB
"""For an argument in the shell, unless it is a JSON object or array."""
MAX_SHELL_WORDS: Final = 100_000
MAX_IMPORT_JSON_CHARACTERS: Final = 7 * MAX_VALUE_BYTES
"""For one record of a JSON file. Escape sequences can make a value up to six times as long."""
MAX_IMPORT_FIELDS: Final = 1_000_000
"""For the columns of a CSV file, and the fields of the first record of a JSON file."""

# Shared directories.
MAX_GUEST_COPIES_BYTES: Final = 32 * MIB
"""For the copies that a store keeps of the records that it has read from another process."""

# Time.
DEFAULT_TIMEOUT_SECONDS: Final = 10.0
"""For a call of a client, including all retries."""
MAX_CALL_TIMEOUT_MS: Final = 30_000
"""How long a node works on a call."""
