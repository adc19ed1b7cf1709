"""Watches: notify clients about changes of records, for one group on one node.

The modules, in the order to read them:

    selection.py    the keys and kinds of changes that a watch selects, and the index that finds the
                    watches of a key without checking all of them
    watch.py        one watch: its position, and the numbers of the next revisions to send
    hub.py          receives each applied change from the state machine, and adds the revision
                    number to the matching watches
    catching_up.py  reads history in steps, for watches that start in the past or have too many
                    pending revisions
    updates.py      converts a revision to updates, from the cache or from history
    cache.py        the changes of the newest revisions
    stream.py       the watches of one client, and the messages for it
    repeats.py      lets the watches of a shared stream use the same update in a message

Rules:

- A watch only stores revision numbers. Values are read when a message is created, which happens
  when the client can receive it. A client that does not read therefore costs the memory of one
  message.
- Each revision is added to a watch once, in order. A watch sends all changes of a revision before
  the next revision.
- The changes come from the replicated history. If a node fails, the client continues at another
  node from the last revision that it has received.
- A node that does not hear from a leader sends no progress updates. Clients then connect to another
  node.
"""

from kvorum_node.watches.hub import WatchHub
from kvorum_node.watches.stream import WatchStream

__all__ = ["WatchHub", "WatchStream"]
