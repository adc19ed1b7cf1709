"""A channel layer for Django Channels.

    CHANNEL_LAYERS = {"default": {"BACKEND": "kvorum.integrations.channels.KvorumLayer"}}

Each process with sockets has one key, its *mailbox*, and watches it. All messages for its sockets
are puts of this key, and so are the changes of their groups. The process therefore sees all of them
in one order and exactly once, also through a failover. For a group, the store knows only which
processes have members. Each process passes a message on to its own members.

    layer.py      `KvorumLayer`: the interface of Channels, and its options
    layout.py     the keys, and the format of the records
    sender.py     writes messages and the changes of groups
    receiver.py   watches the mailbox of this process, and keeps its groups registered
    inboxes.py    the unread messages and the groups of the sockets of this process
    queues.py     named channels, which any process may read
"""

from kvorum.integrations import missing

try:
    import channels  # noqa: F401 - the modules of this package rely on this check
    import msgpack  # noqa: F401 - as above
except ImportError as error:
    raise missing("channels", error) from error

from kvorum.integrations.channels.layer import KvorumLayer

__all__ = ["KvorumLayer"]
