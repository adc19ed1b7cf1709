"""Errors for calls that other stores accept. Each one shows the call to use instead."""

from typing import NoReturn

from kvorum.errors import InvalidArgument


def no_set(_store: object) -> NoReturn:
    """Raise the error for `kv.set`."""
    # With a name, Python would suggest `get`.
    raise AttributeError("a store has no method 'set': use put(key, value)", name=None)


def no_block(define: str, store: str) -> TypeError:
    """Return the error for `with kv.transaction()`."""
    return TypeError(
        "a transaction is not a `with` block, because its body runs again after a conflict: move"
        f" the block into `{define} body(txn):`, and call `{store}.transaction().run(body)`"
    )


def no_loop(define: str, store: str) -> InvalidArgument:
    """Return the error for `for attempt in kv.transaction()`."""
    return InvalidArgument(
        "a transaction is not a loop, because return and break would discard its writes: move the"
        f" `with` block into `{define} body(txn):`, and call `{store}.transaction().run(body)`"
    )
