"""Changes a cluster so that it matches a declaration.

Each attempt reads the cluster, checks the declaration against it, and sends only the differences.
An attempt that was interrupted therefore needs no cleanup. Removals come last, because they may
end the access of the caller.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from typing import Final, NamedTuple

import kvorum
from kvorum import errors, limits
from kvorum.access import AccessAdmin
from kvorum.cli.common import console, namespace_view
from kvorum.cli.common.store import cluster_addresses
from kvorum.cli.nodes.declaration import MANAGED_BY, Declaration, Namespace
from kvorum.namespaces import NamespaceInfo, Overview
from kvorumpb.v1.access_pb2 import AccessChange, AccessRules, AccessUser

_PAUSE_SECONDS: Final = 1.0


class _Step(NamedTuple):
    description: str
    change: AccessChange


async def reconcile(
    target: str, read: Callable[[], Declaration], *, wait: float, nodes: int
) -> None:
    """Make and print the changes. After `wait` seconds, no further attempt begins."""
    deadline, shown = time.monotonic() + wait, ""
    while True:
        declared = read()  # After a long wait, an old version would undo a newer run.
        try:
            async with AccessAdmin(cluster_addresses(target)) as admin:
                return await _attempt(admin, target, declared, nodes)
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


async def _attempt(admin: AccessAdmin, target: str, declared: Declaration, nodes: int) -> None:
    try:
        await admin.confirmed_index()  # A new leader may not have applied the last changes yet.
    except errors.PermissionDenied:
        raise errors.PermissionDenied("only administrators may apply a file") from None
    rules, overview = await admin.rules(), await admin.overview(await admin.find_leader())
    existing = {namespace.name: namespace for namespace in overview.namespaces}
    _check_references(declared, rules, existing)
    changed = {
        name: wanted
        for name, wanted in declared.namespaces.items()
        if name not in existing or _differs(wanted, existing[name])
    }
    early, late = _revocations(declared, rules)
    late = [*_removals(declared, rules), *late]

    await _send(admin, [*early, *_grants(declared, rules)])
    if changed.keys() - existing.keys() and (running := await _voters(admin, overview)) < nodes:
        await _send(admin, late)  # The end of an access must not wait for a node.
        raise errors.Unavailable(f"only {running} of {nodes} voters are running")
    for name, wanted in changed.items():
        async with kvorum.open(target) as kv:
            if name in existing:
                result = await kv.namespaces.set(
                    name, replicas=wanted.replicas, history=wanted.history, quota=wanted.quota
                )
            else:
                result = await kv.namespaces.create(name, **asdict(wanted))
        print(f"set namespace {name}: {namespace_view.settings_text(result, overview)}", flush=True)
    await _send(admin, late)
    if declared.users and not rules.enabled:
        console.hint("access control is disabled: `kvorum auth enable`")


async def _send(admin: AccessAdmin, steps: Iterable[_Step]) -> None:
    for step in steps:
        await admin.change(step.change)
        print(step.description, flush=True)


async def _voters(admin: AccessAdmin, overview: Overview) -> int:
    members = (await admin.status(await admin.find_leader())).members
    voters = {member.name for member in members if member.kind == member.VOTER}
    return sum(node.up and node.name in voters for node in overview.nodes)


def _check_references(declared: Declaration, rules: AccessRules, existing: Iterable[str]) -> None:
    namespaces = {"", MANAGED_BY, *declared.namespaces, *existing}
    for name, role in declared.roles.items():
        if missing := {permission.namespace for permission in role.permissions} - namespaces:
            raise errors.InvalidArgument(f"roles.{name}: declare the namespace {min(missing)!r}")
    removed = {step.change.remove_role for step in _removals(declared, rules)}
    roles = {*declared.roles, *(role.name for role in rules.roles)} - removed
    for name, user in declared.users.items():
        if missing := {*user.roles} - roles:
            raise errors.InvalidArgument(f"users.{name}: declare the role {min(missing)!r}")


def _differs(wanted: Namespace, found: NamespaceInfo) -> bool:
    """Return whether settings must change. Raises InvalidArgument if they cannot."""
    for option in ("partitions", "evict"):
        if getattr(wanted, option) != (present := getattr(found, option)):
            raise errors.InvalidArgument(
                f"namespaces.{found.name}: {option} is {str(present).lower()}, and cannot be"
                " changed: declare this value, or a namespace with another name"
            )
    return (
        wanted.replicas not in (None, found.replicas)
        or wanted.history not in (None, min(found.history or 0, limits.MAX_HISTORY_SECONDS))
        or wanted.quota != (found.quota or 0)
    )


def _grants(declared: Declaration, rules: AccessRules) -> Iterator[_Step]:
    for name, role in declared.roles.items():
        if role not in rules.roles:
            yield _Step(f"set role {name}", AccessChange(put_role=role))
    users = {user.name: user for user in rules.users}
    for name, user in declared.users.items():
        found = users.get(name, AccessUser())
        if name not in users or {*found.roles} != {*user.roles}:
            changed = AccessUser(name=name, roles=user.roles)
            yield _Step(f"set user {name}", AccessChange(put_user=changed))
        for token in user.tokens.values():
            if all(token.id != known.id for known in found.tokens):
                added = AccessUser(name=name, tokens=[token])
                yield _Step(f"added token {token.id} of {name}", AccessChange(add_tokens=added))


def _removals(declared: Declaration, rules: AccessRules) -> Iterator[_Step]:
    if (owner := declared.owner) is None:
        return
    for user in rules.users:
        if owner.role in user.roles and user.name not in declared.users:
            yield _Step(f"removed user {user.name}", AccessChange(remove_user=user.name))
    for role in rules.roles:
        if owner.permission in role.permissions and role.name not in declared.roles:
            yield _Step(f"removed role {role.name}", AccessChange(remove_role=role.name))


def _revocations(declared: Declaration, rules: AccessRules) -> tuple[list[_Step], list[_Step]]:
    """Return the revocations that must precede the new tokens, and those that can follow them.

    Raises InvalidArgument if a declared token belongs to a user whom the file does not control.
    """
    holders = {
        known_as: name
        for name, user in declared.users.items()
        for original_id, token in user.tokens.items()
        for known_as in (original_id, token.id)
    }
    removed = {step.change.remove_user for step in _removals(declared, rules)}
    early: list[_Step] = []
    late: list[_Step] = []
    for user in rules.users:
        wanted = declared.users.get(user.name)
        kept = {token.id for token in wanted.tokens.values()} if wanted else set()
        others = [token.id for token in user.tokens if token.id not in kept]
        for other in others:
            step = _Step(f"revoked token {other} of {user.name}", AccessChange(revoke_token=other))
            moves = holders.get(other, user.name) != user.name
            if moves and not wanted and user.name not in removed:
                raise errors.InvalidArgument(
                    f"users.{holders[other]}: the token {other} belongs to the user {user.name}"
                )
            if moves or len(kept) + len(others) > limits.MAX_USER_TOKENS:
                early.append(step)
            elif wanted:
                late.append(step)
    return early, late
