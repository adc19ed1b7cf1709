"""Records in the cluster which entries of a declaration `kvorum apply --revision` has applied.

The record is a role without users, which lists a digest of each entry. As part of the access rules,
it survives the caller, can be written when a quota is full, and only administrators can change it.
It has the mark of the owner, so version 0.5, which would leave it outdated, deletes it.
"""

from hashlib import sha256
from textwrap import wrap
from typing import Final

from kvorum import limits
from kvorum.cli.nodes.declaration import MANAGED_BY, Declaration, Owner, User
from kvorumpb.v1.access_pb2 import AccessChange, AccessRole, AccessRules, Permission

_DIGITS: Final = 16


def role_name(owner: Owner) -> str:
    return f"applied-by-{owner.name}"


class AppliedEntries:
    def __init__(self, owner: Owner, declared: Declaration, rules: AccessRules, epoch: str) -> None:
        """With another `epoch`, no entry counts as applied."""
        self._owner = owner
        self._digests: dict[str, str] = {}
        for place, entry in declared.entries().items():
            # A user loses a role that leaves the file, and must get it again when it returns.
            roles = sorted(declared.roles.keys() & entry.roles) if isinstance(entry, User) else []
            text = repr((epoch, place, entry, roles))
            self._digests[place] = sha256(text.encode()).hexdigest()[:_DIGITS]
        self._stored = {
            digest
            for role in rules.roles
            if role.name == role_name(owner)
            for permission in role.permissions
            if permission != owner.permission
            for digest in wrap(permission.prefix.decode(errors="replace"), _DIGITS)
        }

    def places(self) -> set[str]:
        """Return the entries that have been applied as they are declared now."""
        return {place for place, digest in self._digests.items() if digest in self._stored}

    def replace(self, places: set[str]) -> AccessChange | None:
        """Return the change after which only these entries count as applied, if one is needed."""
        digests = {self._digests[place] for place in places}
        if digests == self._stored:
            return None
        self._stored = digests
        permissions = [
            Permission(namespace=MANAGED_BY, prefix=part.encode(), level=Permission.READ)
            for part in wrap("".join(sorted(digests)), limits.MAX_KEY_BYTES // _DIGITS * _DIGITS)
        ]
        permissions.append(self._owner.permission)
        return AccessChange(
            put_role=AccessRole(name=role_name(self._owner), permissions=permissions)
        )
