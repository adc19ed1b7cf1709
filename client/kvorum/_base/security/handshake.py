"""Asks gRPC whether it can use a certificate, by a handshake on the loopback interface.

The ssl module uses OpenSSL, but the wheels of gRPC contain BoringSSL, which supports fewer keys and
signatures. Other builds of gRPC use OpenSSL. Therefore, only gRPC itself knows the answer.
"""

import socket
from concurrent.futures import Executor
from functools import lru_cache
from typing import Any, Final

import grpc

from kvorum._base.platform.fork_handlers import initialize_grpc
from kvorum._base.platform.primitives import caller_may_block
from kvorum.errors import CertificateInvalid

USUAL_KEY_TYPES: Final = ("RSA", "P-256", "P-384")
"""Every build of gRPC can use these."""

_HOST: Final = "127.0.0.1"
_TIMEOUT_SECONDS: Final = 5.0


class NotYetValid(CertificateInvalid):
    """The certificate is not valid yet. After the clock of the machine is set, a restart helps."""


def unusable_key(key_type: str) -> str:
    """Return the reason and the remedy for a key that gRPC cannot use."""
    return f"gRPC does not support its key type, {key_type}: use {', '.join(USUAL_KEY_TYPES)}"


def try_handshake(
    ca: bytes | None, key: bytes, cert: bytes, *, name: str, mutual: bool = False
) -> str | None:
    """Connect a gRPC client to a gRPC server that shows the certificate.

    Args:
        ca: the certificates that both sides trust. None: public authorities.
        name: the host name that the client expects.
        mutual: the client also shows the certificate, and the server requires it.

    Returns the error of gRPC, "" if there is none, or None if this process cannot try it.
    Raises NotYetValid.
    """
    if not caller_may_block():
        return None  # the thread of the server would be a greenlet that never yields
    try:
        return _handshake(ca, key, cert, name, mutual=mutual)
    except OSError:  # includes TimeoutError
        return None


@lru_cache(maxsize=4)  # a node checks the same files for its ports and for its connections
def _handshake(ca: bytes | None, key: bytes, cert: bytes, name: str, *, mutual: bool) -> str:
    _require_loopback()
    initialize_grpc()
    # The server has no methods to run. ThreadPoolExecutor cannot be imported after the main
    # thread has ended.
    unused: Any = Executor()
    server = grpc.server(unused, options=[("grpc.so_reuseport", 0)])
    try:
        port = server.add_secure_port(
            f"{_HOST}:0", grpc.ssl_server_credentials([(key, cert)], ca, mutual)
        )
    except RuntimeError:
        return "the certificate or its key cannot be loaded, or the key usage forbids signatures"
    server.start()
    credentials = grpc.ssl_channel_credentials(ca, key, cert)
    options = [("grpc.ssl_target_name_override", name), ("grpc.enable_http_proxy", 0)]
    try:
        with grpc.secure_channel(f"ipv4:{_HOST}:{port}", credentials, options) as channel:
            call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/kvorum/Try")
            call(b"", timeout=_TIMEOUT_SECONDS)
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            raise TimeoutError from None
        # The clock of gRPC can lag behind that of Python, so a later attempt can succeed.
        # A returned message would stay in the cache of this function, but an exception does not.
        if "not yet valid" in (error.details() or ""):
            raise NotYetValid("gRPC says that the certificate is not valid yet") from None
        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:  # the server has no methods
            return _cause(error.details() or error.code().name, port)
    finally:
        server.stop(None).wait()
    return ""


def _require_loopback() -> None:
    """Raises OSError. gRPC would report this in the same way as a bad certificate."""
    with socket.create_server((_HOST, 0)) as listener:
        socket.create_connection(listener.getsockname(), _TIMEOUT_SECONDS).close()


def _cause(details: str, port: int) -> str:
    """Remove the temporary address and the error numbers from a message of gRPC."""
    return details.rpartition(f":{port}: ")[2].rpartition("OPENSSL_internal:")[2]
