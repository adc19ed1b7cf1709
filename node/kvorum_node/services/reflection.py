"""Server reflection: clients without the protocol files request them from the node.

grpcio-reflection looks up symbols in a descriptor pool, which does not find methods. The reflection
protocol allows names of methods, and `grpcurl describe` uses them.
"""

from collections.abc import Iterable
from typing import cast

import grpc.aio
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_reflection.v1alpha import reflection


class _Descriptors:
    """The default descriptor pool, which also finds the file that defines a method."""

    def __init__(self) -> None:
        self._pool = descriptor_pool.Default()

    def __getattr__(self, name: str) -> object:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(  # noqa: N802 - protobuf defines the name
        self, symbol: str
    ) -> FileDescriptor:
        """Return the file that defines a symbol or a method. Raise `KeyError` if none does."""
        try:
            return self._pool.FindFileContainingSymbol(symbol)
        except KeyError:
            service, _, method = symbol.rpartition(".")
            found = self._pool.FindServiceByName(service)
            return found.methods_by_name[method].containing_service.file


def serve_reflection(services: Iterable[str], server: grpc.aio.Server) -> None:
    """Let clients of the server query the definitions of the services and of reflection itself."""
    names = (*services, reflection.SERVICE_NAME)
    pool = cast("descriptor_pool.DescriptorPool", _Descriptors())
    reflection.enable_server_reflection(names, server, pool=pool)
