"""The current access rules of this node, and its callers."""

from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple
from urllib.parse import unquote

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum.errors import KvorumError, Unauthenticated
from kvorum_node.access.permissions import EVERYTHING, NOTHING, Permissions
from kvorum_node.access.rules import Certificate, Rules, User

SEVERAL_SOURCES: Final = "several"
"""The source that a node states for a stream with the calls of several clients."""
MAX_SOURCE_LENGTH: Final = 100

_EVERYBODY: Final = User("", (), EVERYTHING)
"""The user of every caller while access control is disabled."""


class Credentials(NamedTuple):
    """The credentials that a caller has sent."""

    token: str = ""
    certificate: Certificate | None = None

    def __repr__(self) -> str:
        shown = "a token" if self.token else self.certificate
        return f"<Credentials: {shown}>"


class Origin(NamedTuple):
    """Where a call comes from. Addresses have the form "ipv4:10.0.0.7"."""

    source: str = ""
    """The address of the caller."""
    via: str = ""
    """The address of the node that has forwarded the call, if it has a node certificate."""
    forwarded_for: str = ""
    """If `source` has no node certificate: the address for which it claims to forward the call."""
    port: str = ""
    """The port of the caller, unless the call was forwarded."""


class Caller:
    """The caller of an RPC. `user` and `allowed` check its credentials each time."""

    name = ""
    """The name of the authenticated user."""
    namespace = DEFAULT
    """The namespace in which the permissions in `allowed` apply."""
    details: Mapping[str, object] = MappingProxyType({})
    """The fields that describe an administrative call in the audit log."""

    def __init__(
        self, authorizer: Authorizer, credentials: Credentials, origin: Origin | None = None
    ) -> None:
        self._authorizer = authorizer
        self.credentials: Final = credentials
        self.origin: Final = origin or Origin()

    def origin_of(self, source: str) -> Origin:
        """Return where a call on data comes from, given its field `source`.

        `Call.source` is believed only on the stream of a forwarding node. A client can set it too,
        and a node that relays the stream of this client passes it on unchanged.
        """
        origin, claimed = self.origin, source[:MAX_SOURCE_LENGTH]
        if origin.source == SEVERAL_SOURCES:
            return origin._replace(source=claimed)
        return (
            origin._replace(forwarded_for=claimed) if claimed and origin.forwarded_for else origin
        )

    @property
    def rules(self) -> Rules:
        """The current rules. Each change of the rules creates a new object."""
        return self._authorizer.rules

    @property
    def is_settled(self) -> bool:
        """Whether the rules of this node are new enough to allow writes: see Authorizer."""
        return self._authorizer.is_settled()

    @property
    def user(self) -> User:
        """The caller's user. Raises `Unauthenticated` for invalid or revoked credentials."""
        return self._authorizer.find_user(self)

    @property
    def allowed(self) -> Permissions:
        """The permissions of the caller. Raises `Unauthenticated` like `user`."""
        return self._authorizer.find_user(self).allowed

    def within(self, namespace: str) -> Caller:
        """Return this caller with its permissions in a namespace."""
        return self if namespace == DEFAULT else _Within(self._authorizer, self, namespace)


def client_name(caller: Caller | None, source: str = "") -> str:
    """Return a text such as `10.0.0.7:41234 (web)`, which is safe to print. See `origin_of`."""
    if caller is None:
        return "unknown"
    origin = caller.origin_of(source)
    name = unquote(origin.forwarded_for or origin.source).removeprefix("ipv4:")
    name += (origin.port and f":{origin.port}") + (caller.name and f" ({caller.name})")
    return name.removeprefix("ipv6:") if name.isprintable() else ascii(name)


class _Within(Caller):
    """A caller of another namespace than `default`."""

    def __init__(self, authorizer: Authorizer, caller: Caller, namespace: str) -> None:
        super().__init__(authorizer, caller.credentials, caller.origin)
        self.name, self.namespace = caller.name, namespace
        self._caller = caller

    @property
    def is_settled(self) -> bool:
        """Always True, because namespaces/gate.py ensures current rules for other namespaces."""
        return True

    @property
    def allowed(self) -> Permissions:
        return self._caller.user.allowed_in(self.namespace)


class Authorizer:
    """Identifies callers and their permissions, by the newest rules that this node has applied."""

    def __init__(
        self,
        load: Callable[[], bytes],
        *,
        now_ms: Callable[[], int],
        catch_up: Callable[[], Awaitable[None]],
        is_settled: Callable[[], bool] = lambda: True,
        is_required: bool = False,
    ) -> None:
        """Begin with the rules in the state.

        Args:
            load: returns the serialized AccessRules message in the state.
            now_ms: returns the log time.
            catch_up: waits until this node has applied everything that was committed before the
                call.
            is_settled: returns False while this node is a new leader that has not yet applied all
                entries of earlier leaders. A user whose permissions were revoked could still write
                then.
            is_required: enforce the rules even if the cluster has not enabled them. Until there
                are users, only the certificates of nodes and administrators are accepted.
        """
        self._load = load
        self._now_ms = now_ms
        self.catch_up: Final = catch_up
        self.is_settled: Final = is_settled
        self.is_required: Final = is_required
        self._data = load()
        self.rules = Rules(self._data, is_required=is_required)

    def reload(self) -> None:
        """Load the rules again if they have changed in the state."""
        if self._data != self._load():
            self._data = self._load()
            self.rules = Rules(self._data, is_required=self.is_required)

    @property
    def is_open(self) -> bool:
        """Whether access control is disabled, so that every caller may do everything."""
        return not self.rules.enabled and self.is_settled()

    def find_user(self, caller: Caller) -> User:
        """Return the user with the credentials of the caller, according to the rules of this node.

        A follower may have outdated rules. That is safe: its data is just as old, and the leader
        checks all writes again. For other groups than the default one, see namespaces/gate.py.

        Raises Unauthenticated if the credentials are not valid.
        """
        rules = self.rules
        if not rules.enabled:
            return _EVERYBODY
        token, certificate = caller.credentials
        if token:
            return rules.user_of_token(token, self._now_ms())
        if certificate is not None:
            return rules.user_of_certificate(certificate)
        if not rules.is_enabled_by_cluster:
            raise Unauthenticated(
                "the cluster requires a token or a client certificate, because other machines can"
                " connect to it. Run `kvorum auth enable --admin USER` with the certificate of a"
                " node (docs/operations/security.md), or start the nodes with KVORUM_INSECURE=on"
            )
        raise Unauthenticated(
            "the cluster requires a token or a client certificate. Some ports do not accept client"
            " certificates"
        )

    async def admit(self, caller: Caller) -> User:
        """Return the user with the credentials of the caller, according to the newest rules.

        If this node does not know the credentials, they may be newer than its state.

        Raises:
            Unauthenticated: the credentials are not valid.
            Unavailable: the node cannot get the newest rules, because it knows no leader.
        """
        if caller.credentials != Credentials() or not self.is_settled():
            await self.catch_up()
        return caller.user


def permissions_of(caller: Caller | None) -> tuple[Permissions, KvorumError | None]:
    """The permissions of the caller, or the reason why its credentials are no longer valid."""
    if caller is None:
        return EVERYTHING, None
    try:
        return caller.allowed, None
    except KvorumError as error:
        return NOTHING, error
