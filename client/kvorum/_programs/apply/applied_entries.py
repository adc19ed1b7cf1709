"""Records in the cluster what earlier runs of `kvorum apply` have applied.

The record is a role without users. As part of the access rules, it survives the caller, changes
atomically with the tokens, can be written when a quota is full, and only administrators can change
it. It has the mark of the owner.

Each other prefix of the role has one of these forms:

    DIGESTDIGEST...                     the entries that `--revision` skips
    files DIGEST:TOKEN_ID:SECONDS ...   the token files
    revoked TOKEN_ID ...                the declared tokens that a command has revoked
"""

import re
from dataclasses import dataclass, field
from hashlib import sha256
from textwrap import wrap
from typing import Final, NamedTuple, Self

from kvorum import limits
from kvorum._programs.apply.declaration import MANAGED_BY, Owner
from kvorumpb.v1.access_pb2 import AccessRole, Permission

_DIGITS: Final = 16
_WIDTH: Final = limits.MAX_KEY_BYTES // _DIGITS * _DIGITS
_FILES: Final = "files "
_REVOKED: Final = "revoked "

NO_TOKEN: Final = "0"  # noqa: S105 - not a token


def digest(*parts: object) -> str:
    return sha256(repr(parts).encode()).hexdigest()[:_DIGITS]


class KnownFile(NamedTuple):
    token: str
    """The ID of the last token that the file has contained. It is NO_TOKEN if a run has ended that
    token, or could not add it, because the token would otherwise count as revoked."""
    missing_since: int = 0
    """The Unix time in seconds at which the grace period began, or 0."""


@dataclass(frozen=True, slots=True)
class Record:
    entries: set[str] = field(default_factory=set)
    """The digests of the applied entries."""
    files: dict[str, KnownFile] = field(default_factory=dict)
    """By the digest of the user's name and the path."""
    revoked: list[str] = field(default_factory=list)
    """The IDs of the tokens that no run may add again. The newest is last."""

    @classmethod
    def from_role(cls, owner: Owner, role: AccessRole) -> Self:
        record = cls()
        for permission in role.permissions:
            text = permission.prefix.decode(errors="replace")
            if text.startswith(_FILES):
                for key, token, since in re.findall(r"(\w+):(\w+):(\d+)", text):
                    record.files[key] = KnownFile(token, int(since))
            elif text.startswith(_REVOKED):
                record.revoked.extend(text.split()[1:])
            elif permission != owner.permission:
                record.entries.update(wrap(text, _DIGITS))
        return record

    def to_role(self, owner: Owner) -> AccessRole:
        files = sorted(f"{key}:{token}:{since}" for key, (token, since) in self.files.items())
        texts = wrap("".join(sorted(self.entries)), _WIDTH)
        for kind, words in ((_FILES, files), (_REVOKED, self.revoked)):
            texts += wrap(" ".join(words), _WIDTH, initial_indent=kind, subsequent_indent=kind)
        permissions = [
            Permission(namespace=MANAGED_BY, prefix=text.encode(), level=Permission.READ)
            for text in texts
        ]
        return AccessRole(name=owner.record, permissions=[*permissions, owner.permission])
