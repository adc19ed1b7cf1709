"""Finds out why a TLS connection fails, because gRPC often only reports "Socket closed"."""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from grpc import StatusCode
from grpc.aio import AioRpcError

from kvorum._base.protocol.status import is_from_node
from kvorum._base.security.connection import Security
from kvorum._base.security.der import summarize, summarize_pem
from kvorum._base.security.files import require_valid_now
from kvorum._base.security.handshake import USUAL_KEY_TYPES, unusable_key
from kvorum.errors import CertificateInvalid

NO_TLS: Final = "does not use TLS"
REJECTS_CLIENT: Final = "rejects the client"

_LOOK_SECONDS: Final = 1.0
_READ_BYTES: Final = 65_536
_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


async def explain_failure[ErrorT: BaseException | None](
    address: str, security: Security, error: ErrorT
) -> ErrorT | ConnectionError:
    """Return why the connection failed, or `error` if there is no better explanation.

    This connects once more without gRPC, unless a node has answered.
    """
    if (
        not isinstance(error, AioRpcError)
        or error.code() is not StatusCode.UNAVAILABLE
        or is_from_node(error)
        or address.startswith("unix:/")
    ):
        return error
    reason = await find_reason(address, security)
    return ConnectionError(f"{address} {reason}") if reason else error


async def find_reason(address: str, security: Security) -> str:
    """Return what is wrong with TLS; "" if nothing is."""
    reached_at, _ = security.route(address)
    host = reached_at.rpartition(":")[0]
    files = security.files
    try:
        if files is None:
            problem = await find_tls_problem(reached_at, _without_verification(), host)
            speaks_tls = problem in ("", REJECTS_CLIENT)
            return "requires TLS: set tls, or the variable KVORUM_TLS_CA" if speaks_tls else ""
        name = security.server_name(address) or host
        problem = await find_tls_problem(reached_at, files.context, name, doubts_key=True)
    except OSError:
        return ""
    if problem != REJECTS_CLIENT:
        return problem
    if files.cert is None:
        return "requires a client certificate"
    try:
        summary = summarize_pem("it", files.cert)
        require_valid_now("it", summary.not_before, summary.not_after)
    except CertificateInvalid as error:
        return f"does not accept the client certificate: {error.message}"
    return "does not accept the client certificate"


async def find_tls_problem(
    address: str, context: ssl.SSLContext, name: str, *, doubts_key: bool = False
) -> str:
    """Connect with TLS, and return what is wrong with it; "" if nothing is.

    Args:
        name: the host name that the certificate must have.
        doubts_key: gRPC has failed to connect, so an unusual key of the server is a problem.

    Raises OSError if there is no connection.
    """
    host, _, port = address.rpartition(":")
    async with asyncio.timeout(_LOOK_SECONDS):
        reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        try:
            return await _try_tls(reader, writer, context, name, doubts_key=doubts_key)
        finally:
            # Closed before the event loop ends, which happens after each command.
            writer.transport.abort()
            with suppress(OSError):
                await writer.wait_closed()


async def _try_tls(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    context: ssl.SSLContext,
    name: str,
    *,
    doubts_key: bool,
) -> str:
    """The TLS of the event loop is not used: uvloop logs its errors if the caller is cancelled."""
    received, unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
    connection = context.wrap_bio(received, unsent, server_hostname=name.strip("[]") or None)

    async def complete(step: Callable[[], object]) -> object:
        while True:
            with suppress(ssl.SSLWantReadError):
                return step()
            if not writer.is_closing():
                writer.write(unsent.read())
            if not received.write(await reader.read(_READ_BYTES)):
                raise ConnectionResetError("the server has closed the connection")

    try:
        await complete(connection.do_handshake)
    except ssl.SSLCertVerificationError as error:
        return f"shows a certificate that is not trusted: {error.verify_message}"
    except ssl.SSLError as error:
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            return NO_TLS
        return f"fails the TLS handshake: {error.reason}"
    if doubts_key and (problem := _key_problem(connection)):
        return problem
    try:
        # With TLS 1.3, the certificate of the client is checked after the handshake. A node that
        # accepts it answers, and others close the connection.
        connection.write(_HTTP2_PREFACE)
        return "" if await complete(connection.read) else REJECTS_CLIENT
    except ssl.SSLError, ConnectionError:
        return REJECTS_CLIENT


def _key_problem(connection: ssl.SSLObject) -> str:
    """The ssl module has accepted the key of the server, but gRPC supports fewer types."""
    try:
        key_type = summarize(connection.getpeercert(binary_form=True) or b"").key_type
    except ValueError:
        return ""
    if key_type in USUAL_KEY_TYPES:
        return ""
    return f"shows a certificate that cannot be used: {unusable_key(key_type)}"


def _without_verification() -> ssl.SSLContext:
    """Return a context that only tests whether the node uses TLS. No data is sent with it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context
