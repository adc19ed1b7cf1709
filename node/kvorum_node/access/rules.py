"""The access rules in a form that allows quick checks."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._base.security.tokens import token_hash, token_id
from kvorum.errors import Unauthenticated
from kvorum_node.access.permissions import EVERYTHING, NOTHING, Permissions
from kvorumpb.v1.access_pb2 import AccessRole, AccessRules, AccessToken

NODE_URI: Final = "urn:kvorum:node"
ADMINISTRATOR_URI: Final = "urn:kvorum:administrator"


class Certificate(NamedTuple):
    """The relevant content of a verified client certificate."""

    name: str
    uris: tuple[str, ...]

    @property
    def is_node(self) -> bool:
        return NODE_URI in self.uris

    @property
    def is_administrator(self) -> bool:
        return self.is_node or ADMINISTRATOR_URI in self.uris


class User(NamedTuple):
    name: str
    roles: tuple[str, ...]
    allowed: Permissions
    """The permissions in the namespace `default`."""
    elsewhere: Mapping[str, Permissions] = MappingProxyType({})
    """The permissions in other namespaces, by their names."""

    def allowed_in(self, namespace: str) -> Permissions:
        if namespace == DEFAULT or self.allowed.is_administrator:
            return self.allowed
        return self.elsewhere.get(namespace, NOTHING)


class Rules:
    """One version of the access rules, with lookups of users by their credentials."""

    def __init__(self, data: bytes = b"", *, is_required: bool = False) -> None:
        """`data` is the serialized message. `is_required` enables the rules in any case."""
        rules = AccessRules.FromString(data)
        roles = {role.name: role for role in rules.roles}
        self.enabled: Final = rules.enabled or is_required
        self.is_enabled_by_cluster: Final = rules.enabled
        self.version: Final = rules.version
        self._users = {
            user.name: _user(user.name, [roles[role] for role in user.roles])
            for user in rules.users
        }
        self._tokens: dict[bytes, tuple[str, AccessToken]] = {
            token.hash: (user.name, token) for user in rules.users for token in user.tokens
        }

    def user_of_token(self, token: str, now_ms: int) -> User:
        """Return the user who has this token.

        Raises Unauthenticated if the token is not valid at the log time `now_ms`.
        """
        found = token_id(token)
        if found is None:
            raise Unauthenticated(
                "this is not a complete kvorum token: it has the form kvorum_ID_SECRET, or at least"
                " 32 characters if it was declared with `kvorum apply`"
            )
        name, stored = self._tokens.get(token_hash(token), ("", None))
        if stored is None:
            raise Unauthenticated(
                f"the cluster does not know the token {found}: it was revoked, or is from another"
                " cluster"
            )
        if 0 < stored.expire_time_ms <= now_ms:
            raise Unauthenticated(f"the token {found} has expired")
        return self._users[name]

    def user_of_certificate(self, certificate: Certificate) -> User:
        """Return the user that a client certificate identifies.

        Raises Unauthenticated if the certificate belongs to no node, administrator or user.
        """
        if certificate.is_administrator:
            return User(certificate.name, (), EVERYTHING)
        return self.user(certificate.name)

    def user(self, name: str) -> User:
        """Return the user with this name. Raise `Unauthenticated` if there is none."""
        user = self._users.get(name)
        if user is None:
            raise Unauthenticated(f"there is no user {name!r}")
        return user


def _user(name: str, roles: Sequence[AccessRole]) -> User:
    namespaces = {permission.namespace for role in roles for permission in role.permissions}
    return User(
        name,
        tuple(role.name for role in roles),
        Permissions.of(roles),
        {namespace: Permissions.of(roles, namespace) for namespace in namespaces if namespace},
    )
