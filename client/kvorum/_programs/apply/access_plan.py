"""Computes the roles and users that a cluster should have, without I/O.

A right that both the cluster and the declaration grant is never interrupted. A right that the
declaration clearly withdraws ends, whatever else is wrong in it. The result therefore has:

* the rights that the valid parts of the declaration grant, and
* the present rights that an unclear part may stand for. An unclear part grants nothing new.

A declared token that was ended without `kvorum apply` is *revoked*, and is never added again.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from kvorum import limits
from kvorum._programs.apply.applied_entries import NO_TOKEN, KnownFile, Record, digest
from kvorum._programs.apply.declaration import MANAGED_BY, Declaration, Mistake, Role, User
from kvorumpb.v1.access_pb2 import (
    AccessChange,
    AccessRole,
    AccessRules,
    AccessToken,
    AccessUser,
    Permission,
)

_MAX_REVOKED: Final = 2000
"""How many revoked tokens are remembered in addition to those that are still in a file."""


class Step(NamedTuple):
    place: str
    description: str
    change: AccessChange


@dataclass(frozen=True, slots=True)
class Access:
    """Roles and users by their names. Copies share the messages, which are never modified."""

    roles: dict[str, AccessRole]
    users: dict[str, AccessUser]

    @classmethod
    def of(cls, rules: AccessRules) -> Self:
        roles = {role.name: role for role in rules.roles}
        return cls(roles, {user.name: user for user in rules.users})

    def copy(self) -> Access:
        return Access({**self.roles}, {**self.users})

    def holders(self) -> dict[str, str]:
        """Return the names of the users by the IDs of their tokens."""
        return {token.id: name for name, user in self.users.items() for token in user.tokens}

    def steps_to(self, new: Access) -> Iterator[Step]:
        """Return the differences. If they are sent separately, replacements come first."""
        for name, role in new.roles.items():
            if role != self.roles.get(name):
                yield Step(f"roles.{name}", f"set role {name}", AccessChange(put_role=role))
        for name, user in new.users.items():
            if name not in self.users or {*user.roles} != {*self.users[name].roles}:
                change = AccessChange(put_user=AccessUser(name=name, roles=user.roles))
                yield Step(f"users.{name}", f"set user {name}", change)
        for name in sorted(self.users.keys() - new.users.keys()):
            yield Step(f"users.{name}", f"removed user {name}", AccessChange(remove_user=name))
        before, after = self.holders(), new.holders()
        for ended, name in before.items():
            if name in new.users and after.get(ended) != name:
                change = AccessChange(revoke_token=ended)
                yield Step(f"users.{name}", f"revoked token {ended} of {name}", change)
        for name, user in new.users.items():
            for token in user.tokens:
                if before.get(token.id) != name:
                    change = AccessChange(add_tokens=AccessUser(name=name, tokens=[token]))
                    yield Step(f"users.{name}", f"added token {token.id} of {name}", change)
        for name in sorted(self.roles.keys() - new.roles.keys()):
            yield Step(f"roles.{name}", f"removed role {name}", AccessChange(remove_role=name))


class TokenFiles:
    """Decides which tokens stay although no file contains them, and which ones stay revoked."""

    def __init__(
        self, declared: Declaration, record: Record, present: Access, grace: float | None, now: int
    ) -> None:
        """`grace` is the seconds until an unusable file ends its token. None means never."""
        self._before = record.files
        held = {NO_TOKEN, *present.holders()}
        for user in declared.users.values():  # A token may not have its derived ID yet.
            held.update(token.id for original, token in user.tokens.items() if original in held)
        known_ids = [*record.revoked, *sorted(file.token for file in record.files.values())]
        self.revoked = dict.fromkeys(one for one in known_ids if one not in held)
        """The IDs of the revoked tokens, as an ordered set."""
        self._listed: dict[str, KnownFile] = {}
        self._user_of: dict[str, str] = {}
        self.awaited: dict[str, set[str]] = {name: set() for name in declared.users}
        """The digests of each user's files that are unusable, but do not end a token yet."""
        for name, user in declared.users.items():
            for file in user.files or ():
                key = digest(name, file.path)
                self._user_of[key] = name
                if file.token:
                    self._listed[key] = KnownFile(file.token)
                    continue
                has_ended = grace == 0
                if known := self._before.get(key):
                    if grace:
                        known = KnownFile(known.token, known.missing_since or now)
                        has_ended = not file.is_missing or now - known.missing_since >= grace
                    self._listed[key] = known
                if not has_ended:
                    self.awaited[name].add(key)

    def may_contain(self, user: str, token: str) -> bool:
        """Return whether a file that the user waits for may be meant to contain the token."""
        if not (awaited := self.awaited[user]):
            return False
        sources = {key for key, file in self._before.items() if file.token == token}
        if listed := sources & self._listed.keys():
            return listed <= awaited
        return not sources or bool(awaited - self._before.keys())

    def to_record(self, entries: set[str], access: Access) -> Record:
        """Return what to remember. A file is not the source of another user's token."""
        holders = access.holders()
        added = holders.keys() | self.revoked.keys()
        listed = {
            key: file if file.token in added else file._replace(token=NO_TOKEN)
            for key, file in self._listed.items()
            if holders.get(file.token) in (None, self._user_of[key])
        }
        # A file that is no longer listed stays known while its token waits for a new file.
        waiting = holders.keys() - {file.token for file in listed.values()}
        files = {key: one for key, one in self._before.items() if one.token in waiting} | listed
        return Record(entries, files, [*self.revoked][-_MAX_REVOKED:])


class Plan:
    """`goal` is the result. `mistakes` has those that depend on the state of the cluster."""

    def __init__(
        self,
        present: Access,
        declared: Declaration,
        files: TokenFiles,
        namespaces: Iterable[str],
        skipped: set[str],
    ) -> None:
        """`namespaces` exist in the cluster. The entries in `skipped` stay as they are."""
        self._present, self._declared, self._files = present, declared, files
        self._namespaces = {"", MANAGED_BY, *namespaces, *declared.namespaces}
        self._dropped: set[str] = set()
        """The roles that have left the file."""
        self.goal = present.copy()
        self.mistakes: list[Mistake] = []
        if owner := declared.owner:
            for name in present.roles.keys() - declared.roles.keys():
                if owner.permission in present.roles[name].permissions:
                    self._dropped.add(name)
            for name in present.users.keys() - declared.users.keys():
                if owner.role in present.users[name].roles:
                    del self.goal.users[name]
        for name, role in declared.roles.items():
            if f"roles.{name}" not in skipped:
                self.goal.roles[name] = self._role(name, role)
        users = {
            name: one for name, one in declared.users.items() if f"users.{name}" not in skipped
        }
        for name, user in users.items():
            roles, tokens = self._roles_of(name, user), self._kept_tokens(name, user)
            self.goal.users[name] = AccessUser(name=name, roles=roles, tokens=tokens)
        self._add_tokens(users)
        used = (self.goal.users[name].roles for name in users)
        self._remove_roles(self._dropped.difference(*used))

    def _role(self, name: str, role: Role) -> AccessRole:
        present = self._present.roles.get(name, AccessRole())
        if missing := {one.namespace for one in role.valid.permissions} - self._namespaces:
            self.mistakes.append(
                Mistake(f"roles.{name}", f"declare the namespace {min(missing)!r}")
            )
        granted = [one for one in role.valid.permissions if one.namespace not in missing]
        kept = [one for one in present.permissions if self._may_grant(role, one)]
        granted += [one for one in kept if not _covers(granted, one)]
        if len(granted) > limits.MAX_ROLE_PERMISSIONS:
            reason = f"a role can have at most {limits.MAX_ROLE_PERMISSIONS} permissions"
            self.mistakes.append(Mistake(f"roles.{name}", reason))
            granted = kept
        is_admin = role.valid.administrator or (role.may_be_admin and present.administrator)
        return AccessRole(name=name, administrator=is_admin, permissions=granted)

    def _may_grant(self, role: Role, right: Permission) -> bool:
        """Return whether the role grants the right, or may do so once it is corrected."""
        if right.namespace == MANAGED_BY:
            return right in role.valid.permissions
        if role.unclear is None:
            return True
        named = role.unclear | {one.namespace for one in role.valid.permissions}
        # An unknown namespace may be a misspelling of one that the role does not name.
        meant = {right.namespace} if right.namespace in named else named - self._namespaces
        return bool(meant & role.unclear) or _covers(role.valid.permissions, right, meant)

    def _roles_of(self, name: str, user: User) -> list[str]:
        owner, declared = self._declared.owner, self._declared.roles
        present = self._present.users.get(name, AccessUser(roles=[owner.role] if owner else []))
        if (listed := user.roles) is None:
            listed = [one for one in present.roles if one not in self._dropped]
        unknown = {one for one in listed if one not in self.goal.roles or one in self._dropped}
        for one in sorted(unknown):
            reason = f"{'the cluster has no' if one in declared else 'declare the'} role {one!r}"
            if one in present.roles:
                reason += ", or remove it from this user, who still has its rights"
            self.mistakes.append(Mistake(f"users.{name}", reason))
        roles = [one for one in listed if one not in unknown or one in present.roles]
        may_mean_any = user.roles is None or unknown - {*present.roles}
        meant = declared.keys() if may_mean_any else declared.keys() & roles
        granted = [right for one in roles for right in self.goal.roles[one].permissions]
        for old in sorted(self._dropped.intersection(present.roles).difference(roles)):
            # The role may have been renamed, with a mistake in the new role or in its name.
            rights = self._present.roles[old].permissions
            lost = [one for one in rights if not _covers(granted, one)]
            is_renamed = any(
                all(self._may_grant(declared[new], one) for one in lost) for new in meant
            )
            if lost and is_renamed and not self._present.roles[old].administrator:
                roles.append(old)
                reason = f"the role {old!r} is kept until the mistakes are corrected"
                self.mistakes.append(Mistake(f"users.{name}", reason))
        return roles

    def _kept_tokens(self, name: str, user: User) -> Iterator[AccessToken]:
        declared = {token.id for token in user.tokens.values()}
        for token in self._present.users.get(name, AccessUser()).tokens:
            if token.id in declared or user.files is None:
                yield token
            elif successor := user.tokens.get(token.id):  # The same token gets its derived ID.
                if successor.id in user.shared:
                    yield token
            elif self._files.may_contain(name, token.id):
                yield token

    def _add_tokens(self, users: dict[str, User]) -> None:
        holders, revoked = self.goal.holders(), self._files.revoked
        for name, user in users.items():
            tokens = self.goal.users[name].tokens
            for original_id, token in user.tokens.items():
                known_as = original_id if original_id in holders else token.id
                if (holder := holders.get(known_as, name)) != name:
                    reason = f"the token {known_as} belongs to the user {holder}"
                    self.mistakes.append(Mistake(f"users.{name}", reason))
                elif not (token.id in holders or token.id in user.shared or token.id in revoked):
                    tokens.append(token)
            if len(tokens) > limits.MAX_USER_TOKENS:
                del tokens[limits.MAX_USER_TOKENS :]
                reason = f"a user can have at most {limits.MAX_USER_TOKENS} tokens"
                self.mistakes.append(Mistake(f"users.{name}", reason))

    def _remove_roles(self, removed: set[str]) -> None:
        for name in removed:
            del self.goal.roles[name]
        for name, user in self.goal.users.items():
            roles = [role for role in user.roles if role not in removed]
            self.goal.users[name] = AccessUser(name=name, roles=roles, tokens=user.tokens)

    def keeping(self, caller: str, token_ids: set[str]) -> Access:
        """Return the goal, except that the caller stays an administrator with its token."""
        access, present = self.goal.copy(), self._present.users[caller]
        own = [token for token in present.tokens if token.id in token_ids]
        moved = {token.id for token in own}
        for name, user in access.users.items():
            tokens = [token for token in user.tokens if token.id not in moved]
            access.users[name] = AccessUser(name=name, roles=user.roles, tokens=tokens)
        user = access.users.get(caller, AccessUser())
        roles = [*user.roles]
        if not any(access.roles[role].administrator for role in roles):
            roles += present.roles
            for role in present.roles:
                access.roles.setdefault(role, self._present.roles[role])
        tokens = [*own, *user.tokens][: limits.MAX_USER_TOKENS]
        access.users[caller] = AccessUser(name=caller, roles=roles, tokens=tokens)
        return access


def _covers(
    granted: Sequence[Permission], right: Permission, namespaces: set[str] | None = None
) -> bool:
    """Return whether a permission in these namespaces, or in that of the right, includes it."""
    wanted = {right.namespace} if namespaces is None else namespaces
    return any(
        one.namespace in wanted and one.level >= right.level and right.prefix.startswith(one.prefix)
        for one in granted
    )
