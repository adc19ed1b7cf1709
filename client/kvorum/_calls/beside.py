"""Refuses the calls of a store that the body of one of its transactions makes.

Such a call only seems to be a part of the transaction. The commit would not check a read, and each
attempt would repeat a write. Other namespaces, and stores that were opened separately, cannot be a
part of the transaction, so their calls are allowed.
"""

from typing import Final

from kvorum._base.threads.bodies import Body, open_bodies
from kvorum._transport.namespace import NamespaceBackend
from kvorum.errors import InvalidArgument
from kvorumpb.v1.kv_pb2 import Call

_EXEMPT: Final = (
    # These work for the transaction.
    "kvorum._calls.optimistic.",
    "kvorum.patterns.collection.collection.Collection.put_to",
    # Nobody expects a commit to check a cache or a flag. This includes a cached computation.
    "kvorum.patterns.cache.",
    "kvorum.patterns.near_cache.",
    "kvorum.patterns.flags.",
    "kvorum.patterns.sync.cache.",
    "kvorum.patterns.sync.near_cache.",
    "kvorum.patterns.sync.flags.",
    "kvorum.integrations.cache",
    "kvorum.integrations.django.cache.",
    "kvorum.integrations.openfeature.",
    # The body cannot know that these use the store: a session is loaded when it is first read.
    "kvorum.integrations.django_sessions.",
    "logging.Handler.handle",
)

_INSTEAD: Final = {
    "get": "txn.get(), or get_from(txn) of a pattern",
    "list": "txn.list() or txn.get(), or get_from(txn) of a pattern",
    "put": "txn.put(), or put_to(txn) of a pattern",
    "delete": "txn.delete()",
    "add": "txn.add(), or add_to(txn) of a counter",
}
_ANY: Final = "the methods of txn, or get_from(txn), put_to(txn) and add_to(txn) of a pattern"


def body_for(backend: NamespaceBackend) -> Body:
    """Return the block for the body of a transaction of this store."""
    return Body(_scope(backend), _EXEMPT)


def refuse_in_body(backend: NamespaceBackend, call: Call | None = None) -> None:
    """Raise `InvalidArgument` if the caller is the body of a transaction of this store."""
    if call is not None and (call.get.revision or call.list.revision):
        return  # An earlier revision never changes.
    for body in open_bodies.get():
        if body.scope == _scope(backend) and body.is_calling():
            raise InvalidArgument(
                "this call would be no part of the transaction whose body makes it: use"
                f" {_INSTEAD.get(_kind(call), _ANY)}, or make the call before or after run()"
            )


def _scope(backend: NamespaceBackend) -> object:
    return backend.connection, backend.reference.partition("/")[0]


def _kind(call: Call | None) -> str:
    if call is None:
        return ""
    if len(operations := call.txn.transaction.operations) == 1:
        return operations[0].WhichOneof("operation") or ""
    return call.WhichOneof("request") or ""
