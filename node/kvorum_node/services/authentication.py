"""Authenticates the caller of each RPC, and checks whether the caller may use the method.

Permissions for single keys are checked after a call was decoded. requests/dispatch.py and
services/watch.py do that with the `Caller` that this module provides.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Mapping
from contextvars import ContextVar
from enum import Enum
from typing import Any, Final

from kvorum._base.protocol import namespaces
from kvorum._base.protocol.status import to_status
from kvorum.errors import KvorumError, PermissionDenied, Unauthenticated, Unavailable
from kvorum_node.access.audit import Audit
from kvorum_node.access.audit_fields import request_fields
from kvorum_node.access.authorizer import MAX_SOURCE_LENGTH, Authorizer, Caller, Credentials, Origin
from kvorum_node.access.rules import Certificate, User
from kvorum_node.node import Node
from kvorum_node.peers.inbound import Inbound
from kvorum_node.raft.types import node_name
from kvorum_node.services.errors import Context, abort

type Metadata = tuple[tuple[str, str | bytes], ...]

FORWARDED: Final = "kvorum-forwarded"
"""Metadata key of a forwarded call. The value is the name of the node that forwards the call.

A forwarded call has the credentials of its original caller, not those of the node. The leader
checks them again."""

RECIPIENT: Final = "kvorum-recipient"
"""Metadata key of a forwarded call: `NAME@CLUSTER` of the member that it is meant for. After an
outdated DNS answer, the call can arrive at another node, which refuses it (relay.py)."""

_CERTIFICATE: Final = "kvorum-certificate-bin"
"""Metadata key of a forwarded call: name and URIs of the original caller's certificate."""

_SOURCE: Final = "kvorum-source"
"""Metadata key of a forwarded call: the address of the original caller, for the audit log."""

_NO_CREDENTIALS: Final = Credentials()


class Level(Enum):
    """Who may call a method while access control is enabled."""

    ANYONE = "anyone"
    USER = "user"
    """Every user. Permissions for keys are checked later."""
    ADMINISTRATOR = "administrator"
    NODE = "node"
    """Only nodes, if TLS is required. This also applies while access control is disabled."""


METHODS: Final = {
    "/grpc.health.v1.Health/Check": Level.ANYONE,
    "/grpc.health.v1.Health/List": Level.ANYONE,
    "/grpc.health.v1.Health/Watch": Level.ANYONE,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Level.USER,
    "/kvorumpb.v1.Access/ChangeAccess": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Access/GetAccess": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Access/GetCaller": Level.USER,
    "/kvorumpb.v1.Cluster/AddMember": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/Compact": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/GetContentHash": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/GetStatus": Level.USER,
    "/kvorumpb.v1.Cluster/GetVerification": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/PromoteMember": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/RemoveMember": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/RestoreNamespace": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/SampleCalls": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/SaveSnapshot": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/TransferLeadership": Level.ADMINISTRATOR,
    "/kvorumpb.v1.Cluster/Verify": Level.ADMINISTRATOR,
    "/kvorumpb.v1.KV/ChangeNamespaces": Level.ADMINISTRATOR,
    "/kvorumpb.v1.KV/Delete": Level.USER,
    "/kvorumpb.v1.KV/Get": Level.USER,
    "/kvorumpb.v1.KV/GetNamespaces": Level.USER,
    "/kvorumpb.v1.KV/List": Level.USER,
    "/kvorumpb.v1.KV/Put": Level.USER,
    "/kvorumpb.v1.KV/RegisterClient": Level.USER,
    "/kvorumpb.v1.KV/Session": Level.USER,
    "/kvorumpb.v1.KV/Txn": Level.USER,
    "/kvorumpb.v1.Raft/InstallSnapshot": Level.NODE,
    "/kvorumpb.v1.Raft/Stream": Level.NODE,
    "/kvorumpb.v1.Watch/Watch": Level.USER,
}
"""Who may call each method. Only administrators may call methods that are not listed."""

_POLLED: Final = "/kvorumpb.v1.Cluster/GetVerification"
"""Successful calls of this method are not logged, because the leader makes up to one a second
during a verification. The call that starts the verification is logged."""

_AUDITED: Final = frozenset(
    method
    for method, level in METHODS.items()
    if level is Level.ADMINISTRATOR and method != "/kvorumpb.v1.KV/ChangeNamespaces"
)
"""The methods whose calls this module writes to the audit log. Changes of namespaces are logged by
namespaces/calls.py instead, because they also arrive on sessions."""

_caller: ContextVar[Caller | None] = ContextVar("kvorum caller", default=None)


def current_caller() -> Caller | None:
    """Return the caller of the current RPC, or None if it was not authenticated."""
    return _caller.get()


def namespace_of(context: Context) -> str:
    """Return the namespace that the metadata of the RPC selects."""
    for key, value in context.invocation_metadata() or ():
        if key == namespaces.METADATA:
            return str(value)
    return ""


def forwarded_credentials(node: Node, caller: Caller | None) -> Credentials:
    """Return the credentials that the node passes on: none, unless TLS protects them."""
    return caller.credentials if caller is not None and node.is_secured else _NO_CREDENTIALS


def forwarding_metadata(
    node: Node, address: str, credentials: Credentials, source: str
) -> Metadata:
    """Return the metadata of an RPC to `address`, on behalf of a caller at `source`."""
    metadata: list[tuple[str, str | bytes]] = [(FORWARDED, str(node)), (_SOURCE, source)]
    for member, known in node.replica.group.addresses.items():
        if known == address:
            metadata.append((RECIPIENT, f"{node_name(member)}@{node.cluster_id}"))
    token, certificate = credentials
    if token:
        metadata.append(("authorization", f"Bearer {token}"))
    if certificate is not None:
        shown = "\0".join((certificate.name, *certificate.uris))
        metadata.append((_CERTIFICATE, shown.encode()))
    return tuple(metadata)


def require_administrator(caller: Caller | None) -> None:
    """Raise PermissionDenied or Unauthenticated unless the caller is still an administrator."""
    if caller is not None and not caller.allowed.is_administrator:
        raise PermissionDenied("only administrators may do this")


class Authenticator:
    """Identifies the caller of each RPC, and rejects callers that may not use the method."""

    def __init__(
        self,
        authorizer: Authorizer,
        audit: Audit,
        *,
        has_tls: bool,
        requires_node_certificates: bool,
        relayed: Mapping[str, str],
        inbound: Inbound,
    ) -> None:
        """`relayed` has the real addresses of connections that pass through a `SharedPort`."""
        self._relayed = relayed
        self._inbound = inbound
        self._has_tls = has_tls
        self._authorizer = authorizer
        self._audit = audit
        self._requires_node_certificates = requires_node_certificates
        self._throttle = Throttle()

    async def admit(self, method: str, context: Context) -> None:
        """End the call with an error if the caller may not use the method."""
        level = METHODS.get(method, Level.ADMINISTRATOR)
        # A caller can outlast its RPC, so it must not keep the context: grpcio 1.86 crashes if it
        # is asked for the peer or the certificate of an RPC that has ended.
        certificate = _certificate(context) if self._has_tls else None
        metadata = dict(context.invocation_metadata() or ())
        origin = self._locate(context.peer(), certificate, metadata)
        caller = Caller(self._authorizer, _credentials(certificate, metadata), origin)
        _caller.set(caller)
        if level is Level.NODE:
            if self._requires_node_certificates and not (certificate and certificate.is_node):
                refusal = Unauthenticated("this method needs a node certificate")
                self._audit.reject(method, caller, refusal)
                await abort(context, to_status(refusal))
            return
        if self._inbound.refusal and level is not Level.ANYONE:
            await abort(context, to_status(Unavailable(self._inbound.refusal)))
        if level is Level.ANYONE or self._authorizer.is_open:
            return
        try:
            user = await self._find_user(caller)
            caller.name = user.name
            if level is Level.ADMINISTRATOR and not user.allowed.is_administrator:
                raise PermissionDenied(f"only administrators may call {method}")
        except KvorumError as error:
            self._audit.reject(method, caller, error)
            _caller.set(None)  # the audit log has an entry already
            await abort(context, to_status(error))

    async def _find_user(self, caller: Caller) -> User:
        if self._authorizer.is_settled():
            try:
                return caller.user
            except Unauthenticated:
                await self._throttle.wait(caller.origin.source)
        return await self._authorizer.admit(caller)

    def describe(self, method: str, request: Any) -> None:
        """Store a description of an administrative call for the audit log."""
        caller = _caller.get()
        if method in _AUDITED and caller is not None:
            caller.details = request_fields(request)

    def ended(self, method: str, code: str) -> None:
        """Log the end of an administrative call with its gRPC status code."""
        caller = _caller.get()
        if method == _POLLED and code == "OK":
            return
        if method in _AUDITED and caller is not None:
            self._audit.administration(method, caller, code)

    def _locate(
        self, peer: str, certificate: Certificate | None, metadata: Mapping[str, str | bytes]
    ) -> Origin:
        """Return the origin of the call. Only a node can state the address of another caller."""
        address, _, port = self._relayed.get(peer, peer).rpartition(":")
        claimed = _text(metadata.get(_SOURCE))[:MAX_SOURCE_LENGTH] if FORWARDED in metadata else ""
        if not claimed:
            return Origin(address, port=port)
        if certificate is not None and certificate.is_node:
            return Origin(claimed, via=address)
        return Origin(address, forwarded_for=claimed)


def _credentials(
    certificate: Certificate | None, metadata: Mapping[str, str | bytes]
) -> Credentials:
    """Return the credentials that the caller has sent.

    If another node has forwarded the call, these are the credentials of the original caller.
    """
    if certificate is not None and certificate.is_node and FORWARDED in metadata:
        shown = _text(metadata.get(_CERTIFICATE))
        name, *uris = shown.split("\0")
        certificate = Certificate(name, tuple(uris)) if shown else None
    kind, _, token = _text(metadata.get("authorization")).partition(" ")
    return Credentials(token.strip() if kind.lower() == "bearer" else "", certificate)


def _certificate(context: Context) -> Certificate | None:
    """Return the client certificate, which gRPC has verified."""
    found = context.auth_context()
    for name in found.get("x509_common_name", ()):
        return Certificate(_text(name), tuple(map(_text, found.get("peer_uri", ()))))
    return None


def _text(value: str | bytes | None) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value or ""


class Throttle:
    """Delays callers from addresses with many failed authentications.

    Callers with valid credentials are never delayed, even if they have the same address.
    """

    FREE_FAILURES: Final = 10
    DELAY_SECONDS: Final = 1.0
    MAX_SOURCES: Final = 10_000
    MAX_WAITING: Final = 1_000

    def __init__(self) -> None:
        self._failures: OrderedDict[str, tuple[int, float]] = OrderedDict()
        """The number of failures and the time of the last one, by address. The latest is at the
        end."""
        self._waiting = 0

    async def wait(self, source: str) -> None:
        """Count a failure, and delay the caller if there were many within the last minute.

        Raises Unauthenticated if too many callers are waiting.
        """
        now = asyncio.get_running_loop().time()
        count, last = self._failures.pop(source, (0, now))
        count = 1 if now - last > 60 else count + 1
        self._failures[source] = count, now
        if len(self._failures) > self.MAX_SOURCES:
            self._failures.popitem(last=False)
        if count <= self.FREE_FAILURES:
            return
        if self._waiting >= self.MAX_WAITING:
            raise Unauthenticated(
                "too many callers have shown invalid credentials: try again later"
            )
        self._waiting += 1
        try:
            await asyncio.sleep(self.DELAY_SECONDS)
        finally:
            self._waiting -= 1
