"""Disables the fork handlers of gRPC, unless the program has started gRPC itself.

The handlers start gRPC's threads again in each child. If `subprocess` uses fork instead of vfork,
it then closes the files that these threads poll, and newer versions of gRPC abort the child.
kvorum does not need the handlers (forks.py), but a program that uses gRPC itself can need them.

The only switch is an environment variable, which gRPC reads when it first starts. kvorum sets the
variable only for this step, so other programs do not inherit it. A value that the user has set is
kept.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Final

_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"


@cache
def initialize_grpc() -> None:
    """Call this before a channel, a server or their credentials are created."""
    with _disabled():
        # Unlike a channel, credentials start gRPC without connecting.
        import_module("grpc").ssl_server_credentials([(b"", b"")])


@contextmanager
def _disabled() -> Iterator[None]:
    if _VARIABLE in os.environ:
        yield
        return
    os.environ[_VARIABLE] = "0"
    try:
        yield
    finally:
        os.environ.pop(_VARIABLE, None)  # Another thread may have been faster.
