"""etcd's service `Watch`. Each of its watches is one watch of kvorum, which survives failovers.

    stream.py    the requests of one client: create, cancel, and progress
    watcher.py   one watch: turns the changes of each revision into a response
    outbox.py    the responses that wait for the client, in their final order

Rules:

- `created` is the first response of a watch, and `canceled` the last.
- The events of one revision are in one response, unless the client allows fragments.
- A progress report follows all events up to its revision, and precedes all later ones. Clients
  continue after this revision when they reconnect, so they would otherwise lose or repeat events.
- A client that does not read loses nothing: its watches continue from the history later.
"""

from kvorum._programs.etcd.watches.stream import watch

__all__ = ["watch"]
