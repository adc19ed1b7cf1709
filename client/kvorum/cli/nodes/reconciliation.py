"""Changes a cluster so that it matches a declaration.

Each attempt reads the cluster, and sends only the differences. An attempt that was interrupted
therefore needs no cleanup. An entry that fails is reported, and does not stop the others. The order
is:

1. The revocations: tokens, users and roles that are no longer declared. They need nothing else.
2. Roles, users and new tokens.
3. The revocations that had to wait for a replacement, such as that of the only administrator.
4. Namespaces, which can take long.
5. The revocations that may end the access of the caller, even if a namespace has failed.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, NamedTuple

import kvorum
from kvorum import errors, limits
from kvorum.access import AccessAdmin
from kvorum.cli.common import console, namespace_view
from kvorum.cli.common.store import cluster_addresses
from kvorum.cli.nodes.applied_entries import AppliedEntries, role_name
from kvorum.cli.nodes.declaration import MANAGED_BY, Declaration, Mistake, Namespace, User
from kvorum.namespaces import NamespaceInfo, Overview
from kvorum.security.connection import read_token
from kvorum.security.tokens import imported_token, token_id
from kvorumpb.v1.access_pb2 import AccessChange, AccessRules, AccessToken, AccessUser

_PAUSE_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `kvorum apply`."""

    wait: float
    nodes: int
    revision: str
    revoke_unusable: bool


class _Revocation(NamedTuple):
    place: str
    description: str
    change: AccessChange
    is_own: bool
    """It may end the access of the caller."""
    is_alias: bool = False
    """The token may be declared, and must work until it is stored with its derived ID."""


async def reconcile(
    target: str,
    read: Callable[[], Declaration],
    report: Callable[[Mistake], None],
    options: Options,
) -> set[str]:
    """Make and print the changes. Returns the places of the entries that have mistakes."""
    deadline, shown = time.monotonic() + options.wait, ""
    while True:
        declared = read()  # After a long wait, an old version would undo a newer run.
        try:
            async with AccessAdmin(cluster_addresses(target)) as admin:
                failed = await _Attempt(admin, declared, report, options).run(target)
                return failed | {mistake.place for mistake in declared.mistakes}
        except errors.KvorumError as error:
            if not _is_temporary(error) or time.monotonic() >= deadline:
                raise
            if str(error) != shown:
                shown = str(error)
                console.hint(f"waiting: {shown}")
        await asyncio.sleep(_PAUSE_SECONDS)


def _is_temporary(error: errors.KvorumError) -> bool:
    match error:
        case errors.DeadlineExceeded() | errors.FeatureUnavailable() | errors.NamespaceExists():
            return True
        case errors.AccessChangeRefused():
            return "feature level" in str(error)  # A new cluster is about to raise it.
    return error.retryable or error.maybe_applied


class _Attempt:
    def __init__(
        self,
        admin: AccessAdmin,
        declared: Declaration,
        report: Callable[[Mistake], None],
        options: Options,
    ) -> None:
        self._admin, self._declared, self._report, self._options = admin, declared, report, options
        self._caller = AccessUser()
        """Empty if the access of the caller depends on no user."""
        self._record: AppliedEntries | None = None
        self._failed: set[str] = set()
        self._unfinished = {*declared.entries()}

    async def run(self, target: str) -> set[str]:
        """Return the places of the entries that have failed."""
        admin, places = self._admin, {*self._unfinished}
        try:
            await admin.confirmed_index()  # A new leader may not have applied the last changes yet.
        except errors.PermissionDenied:
            raise errors.PermissionDenied("only administrators may apply a file") from None
        rules, caller = await admin.rules(), await admin.caller()
        if caller.roles:
            self._caller = AccessUser(name=caller.user, roles=caller.roles, tokens=_own_token())
        if self._options.revision:
            await self._skip_applied_entries(rules)

        await self._revoke_first(rules)
        overview = await admin.overview(await admin.find_leader())
        await self._grant(overview)
        last = [*self._revocations(await admin.rules())]
        await self._revoke([step for step in last if not step.is_own])
        own = [step for step in last if step.is_own]
        try:
            await self._set_namespaces(target, overview)
        finally:
            await self._remember(places - self._unfinished - self._failed - _places(own))
            await self._revoke_own(own)
        if self._declared.users and not rules.enabled:
            console.hint("access control is disabled: `kvorum auth enable`")
        return self._failed

    async def _skip_applied_entries(self, rules: AccessRules) -> None:
        if (owner := self._declared.owner) is None:
            raise errors.InvalidArgument("--revision needs a file with an owner")
        # A restored cluster has another ID. Its backup may contain what was changed by hand.
        cluster = (await self._admin.status(await self._admin.find_leader())).cluster_id
        epoch = f"{cluster} {self._options.revoke_unusable} {self._options.revision}"
        self._record = AppliedEntries(owner, self._declared, rules, epoch)
        applied = self._record.places()
        # If this attempt is interrupted, a return to the earlier entries must not be skipped.
        await self._remember(applied)
        self._declared = self._declared.without(applied)
        self._unfinished -= applied

    async def _remember(self, places: set[str]) -> None:
        if self._record and (change := self._record.replace(places)):
            with self._separately("--revision"):
                await self._admin.change(change)

    async def _revoke_first(self, rules: AccessRules) -> None:
        for step in self._revocations(rules):
            try:
                if not step.is_own and not step.is_alias:
                    await self._send(step.description, step.change)
            except errors.KvorumError as error:
                if _is_temporary(error):  # Any other error is reported if it occurs again later.
                    raise

    async def _revoke(self, steps: list[_Revocation]) -> None:
        for step in steps:
            with self._separately(step.place):
                await self._send(step.description, step.change)

    async def _revoke_own(self, steps: list[_Revocation]) -> None:
        """End the old access of the caller, unless its replacement may have failed."""
        failed = self._failed | {mistake.place for mistake in self._declared.mistakes}
        if self._caller.name in self._declared.users:
            failed &= {f"users.{self._caller.name}"}
        if steps and any(place.startswith(("roles.", "users.")) for place in failed):
            for place in _places(steps):
                self._fail(
                    place, "the access of the caller is kept until the mistakes are corrected"
                )
        else:
            await self._revoke(steps)

    def _revocations(self, rules: AccessRules) -> Iterator[_Revocation]:
        declared, owner = self._declared, self._declared.owner
        for user in rules.users:
            if wanted := declared.users.get(user.name):
                if wanted.is_complete or self._options.revoke_unusable:
                    yield from _ended_tokens(user, wanted, self._caller)
            elif owner and owner.role in user.roles and user.name not in declared.users:
                is_own, change = user.name == self._caller.name, AccessChange(remove_user=user.name)
                yield _Revocation(f"users.{user.name}", f"removed user {user.name}", change, is_own)
        if owner is None:
            return
        for role in rules.roles:
            is_kept = role.name in declared.roles or role.name == role_name(owner)
            if owner.permission in role.permissions and not is_kept:
                is_own, change = (
                    role.name in self._caller.roles,
                    AccessChange(remove_role=role.name),
                )
                yield _Revocation(f"roles.{role.name}", f"removed role {role.name}", change, is_own)

    async def _grant(self, overview: Overview) -> None:
        declared, rules = self._declared, await self._admin.rules()
        known = {"", MANAGED_BY, *declared.namespaces, *(one.name for one in overview.namespaces)}
        roles = {role.name for role in rules.roles}
        roles -= {step.change.remove_role for step in self._revocations(rules)}
        for name, role in declared.roles.items():
            with self._separately(f"roles.{name}"):
                if role and (missing := {one.namespace for one in role.permissions} - known):
                    raise errors.InvalidArgument(f"declare the namespace {min(missing)!r}")
                if role and role not in rules.roles:
                    await self._send(f"set role {name}", AccessChange(put_role=role))
                    roles.add(name)
        for name, user in declared.users.items():
            with self._separately(f"users.{name}"):
                if user and (missing := {*user.roles} - roles):
                    if (role_missing := min(missing)) in declared.roles:
                        raise errors.InvalidArgument(f"the cluster has no role {role_missing!r}")
                    raise errors.InvalidArgument(f"declare the role {role_missing!r}")
                if user:
                    await self._set_user(name, user, rules)

    async def _set_user(self, name: str, user: User, rules: AccessRules) -> None:
        if not any(one.name == name and {*one.roles} == {*user.roles} for one in rules.users):
            change = AccessChange(put_user=AccessUser(name=name, roles=user.roles))
            await self._send(f"set user {name}", change)
        holders = {token.id: one.name for one in rules.users for token in one.tokens}
        for original_id, token in user.tokens.items():
            for known_as in {original_id or token.id, token.id}:
                if (holder := holders.get(known_as, name)) != name:
                    self._fail(
                        f"users.{name}", f"the token {known_as} belongs to the user {holder}"
                    )
                    break
            else:
                if token.id not in holders and token.id not in user.shared:
                    change = AccessChange(add_tokens=AccessUser(name=name, tokens=[token]))
                    await self._send(f"added token {token.id} of {name}", change)

    async def _set_namespaces(self, target: str, overview: Overview) -> None:
        existing = {namespace.name: namespace for namespace in overview.namespaces}
        # The new ones come last, because they may have to wait for nodes.
        for name in sorted(self._declared.namespaces, key=lambda name: name not in existing):
            with self._separately(f"namespaces.{name}"):
                wanted, found = self._declared.namespaces[name], existing.get(name)
                if wanted is None or (found and not _differs(wanted, found)):
                    continue
                nodes = self._options.nodes
                if not found and (running := await _voters(self._admin, overview)) < nodes:
                    raise errors.Unavailable(f"only {running} of {nodes} voters are running")
                async with kvorum.open(target) as kv:
                    if found:
                        result = await kv.namespaces.set(
                            name,
                            replicas=wanted.replicas,
                            history=wanted.history,
                            quota=wanted.quota,
                        )
                    else:
                        result = await kv.namespaces.create(name, **asdict(wanted))
                settings = namespace_view.settings_text(result, overview)
                print(f"set namespace {name}: {settings}", flush=True)

    async def _send(self, description: str, change: AccessChange) -> None:
        await self._admin.change(change)
        print(description, flush=True)

    @contextmanager
    def _separately(self, place: str) -> Iterator[None]:
        """Finish an entry. Only a temporary error ends the attempt."""
        try:
            yield
        except errors.KvorumError as error:
            if _is_temporary(error):
                raise
            self._fail(place, str(error))
        self._unfinished.discard(place)

    def _fail(self, place: str, reason: str) -> None:
        self._failed.add(place)
        self._report(Mistake(place, reason))


def _places(steps: list[_Revocation]) -> set[str]:
    return {step.place for step in steps}


def _own_token() -> list[AccessToken]:
    """Return the IDs under which the cluster may store the token of the caller."""
    file = os.environ.get("KVORUM_TOKEN_FILE")
    if (source := os.environ.get("KVORUM_TOKEN") or (Path(file) if file else None)) is None:
        return []
    token = read_token(source)
    return [AccessToken(id=token_id(token) or ""), AccessToken(id=imported_token(token).id)]


def _ended_tokens(user: AccessUser, wanted: User, caller: AccessUser) -> Iterator[_Revocation]:
    kept = {token.id for token in wanted.tokens.values()}
    ended = [token.id for token in user.tokens if token.id not in kept]
    can_wait = len(kept) + len(ended) <= limits.MAX_USER_TOKENS  # The new tokens need room.
    for token in ended:
        yield _Revocation(
            f"users.{user.name}",
            f"revoked token {token} of {user.name}",
            AccessChange(revoke_token=token),
            is_own=can_wait and AccessToken(id=token) in caller.tokens,
            is_alias=can_wait and token in wanted.tokens,
        )


async def _voters(admin: AccessAdmin, overview: Overview) -> int:
    members = (await admin.status(await admin.find_leader())).members
    voters = {member.name for member in members if member.kind == member.VOTER}
    return sum(node.up and node.name in voters for node in overview.nodes)


def _differs(wanted: Namespace, found: NamespaceInfo) -> bool:
    """Return whether settings must change. Raises InvalidArgument if they cannot."""
    for option in ("partitions", "evict"):
        if getattr(wanted, option) != (present := getattr(found, option)):
            raise errors.InvalidArgument(
                f"{option} is {str(present).lower()}, and cannot be changed: declare this value, or"
                " a namespace with another name"
            )
    return (
        wanted.replicas not in (None, found.replicas)
        or wanted.history not in (None, min(found.history or 0, limits.MAX_HISTORY_SECONDS))
        or wanted.quota != (found.quota or 0)
    )
