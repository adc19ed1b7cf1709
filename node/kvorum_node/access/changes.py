"""Computes changes of users and roles. Pure: the leader calls this, and the log has the result."""

import re
from collections.abc import Callable, Iterable, MutableSequence
from typing import Final, TypeVar

from kvorum import limits
from kvorum._shared import namespaces
from kvorum.errors import AccessChangeRefused, InvalidArgument, LimitExceeded
from kvorum.security.names import check_name
from kvorumpb.v1.access_pb2 import (
    AccessChange,
    AccessRole,
    AccessRules,
    AccessToken,
    AccessUser,
    Permission,
)

_TOKEN_ID: Final = re.compile(r"[0-9a-f]{12}")
_HASH_BYTES: Final = 32

T = TypeVar("T")


def change_rules(
    rules: AccessRules, change: AccessChange, *, now_ms: int, is_certified: bool = False
) -> AccessRules:
    """Return the rules after the change.

    Args:
        rules: the current rules, which are not modified.
        now_ms: log time.
        is_certified: the caller is an administrator by its certificate, so it keeps its access.

    Raises:
        InvalidArgument, LimitExceeded: the change is malformed.
        AccessChangeRefused: the change contradicts the rules, or would leave no administrator.
    """
    changed = AccessRules()
    changed.CopyFrom(rules)
    changed.version += 1
    match change.WhichOneof("change"):
        case "put_role":
            _put_role(changed, _new_role(rules, change))
        case "remove_role":
            _remove_role(changed, change.remove_role)
        case "put_user":
            _put_user(changed, change.put_user)
        case "remove_user":
            user = _user(changed, change.remove_user)
            changed.users.remove(user)
        case "add_tokens":
            _add_tokens(changed, change.add_tokens, now_ms)
        case "revoke_token":
            _revoke_token(changed, change.revoke_token)
        case "enabled":
            changed.enabled = change.enabled
        case _:
            raise InvalidArgument("the change is empty, or newer than this node")
    _check_count(changed.ByteSize(), "MAX_ACCESS_BYTES", limits.MAX_ACCESS_BYTES)
    # A caller with an administrator certificate keeps its access, so it may remove the last
    # administrator with a token. A user who is an administrator can also use a certificate instead
    # of a token. If no administrator had a token before, none is required.
    had_administrator = not rules.enabled or _has_administrator(rules, now_ms)
    is_last = had_administrator and not _has_administrator(changed, now_ms)
    if changed.enabled and not is_certified and is_last:
        raise AccessChangeRefused(
            "no administrator would be left: create one with `kvorum auth enable --admin USER`, or"
            " use an administrator certificate"
        )
    return changed


def names_a_namespace(change: AccessChange) -> bool:
    """Whether the change grants something outside `default`. Older nodes would grant it there."""
    return any(_stored_name(grant.namespace) for grant in change.put_role.permissions)


def _new_role(rules: AccessRules, change: AccessChange) -> AccessRole:
    """Return the role as `put_role` leaves it."""
    role = AccessRole()
    role.CopyFrom(change.put_role)
    for permission in role.permissions:
        permission.namespace = _stored_name(permission.namespace)
    if change.only_namespace:
        only = _stored_name(change.only_namespace)
        if any(permission.namespace != only for permission in role.permissions):
            raise InvalidArgument("a permission belongs to another namespace than only_namespace")
        previous = _find(rules.roles, lambda other: other.name == role.name) or AccessRole()
        role.permissions.extend(kept for kept in previous.permissions if kept.namespace != only)
    return role


def _stored_name(namespace: str) -> str:
    """Return the stored name of a namespace. It is empty for `default`, as in older versions."""
    return "" if namespace in ("", namespaces.DEFAULT) else namespaces.check_name(namespace)


def _put_role(rules: AccessRules, role: AccessRole) -> None:
    check_name(role.name, "role")
    _check_count(len(role.permissions), "MAX_ROLE_PERMISSIONS", limits.MAX_ROLE_PERMISSIONS)
    for permission in role.permissions:
        if permission.level not in (Permission.READ, Permission.WRITE):
            raise InvalidArgument(f"a permission of the role {role.name!r} has no level")
        _check_count(len(permission.prefix), "MAX_KEY_BYTES", limits.MAX_KEY_BYTES)
    _replace(rules.roles, role, lambda other: other.name == role.name)
    _check_count(len(rules.roles), "MAX_ROLES", limits.MAX_ROLES)


def _remove_role(rules: AccessRules, name: str) -> None:
    role = _find(rules.roles, lambda other: other.name == name)
    if role is None:
        raise AccessChangeRefused(f"there is no role {name!r}")
    rules.roles.remove(role)
    for user in rules.users:
        if name in user.roles:
            user.roles.remove(name)


def _put_user(rules: AccessRules, user: AccessUser) -> None:
    check_name(user.name, "user")
    if user.tokens:
        raise InvalidArgument("tokens are added by add_tokens")
    known = {role.name for role in rules.roles}
    missing = [name for name in user.roles if name not in known]
    if missing:
        raise AccessChangeRefused(f"there is no role {missing[0]!r}")
    previous = _find(rules.users, lambda other: other.name == user.name)
    new = AccessUser(name=user.name, roles=dict.fromkeys(user.roles))
    if previous is not None:
        new.tokens.extend(previous.tokens)
    _replace(rules.users, new, lambda other: other.name == user.name)
    _check_count(len(rules.users), "MAX_USERS", limits.MAX_USERS)


def _add_tokens(rules: AccessRules, added: AccessUser, now_ms: int) -> None:
    user = _user(rules, added.name)
    for token in added.tokens:
        if _TOKEN_ID.fullmatch(token.id) is None or len(token.hash) != _HASH_BYTES:
            raise InvalidArgument("a token needs an ID of 12 hexadecimal digits and a SHA-256 hash")
        if 0 < token.expire_time_ms <= now_ms:
            raise InvalidArgument("the token has expired already")
        if any(token.id == known.id for other in rules.users for known in other.tokens):
            raise AccessChangeRefused(f"there is a token {token.id!r} already")
        user.tokens.append(token)
    valid = [token for token in user.tokens if _is_valid(token, now_ms)]
    del user.tokens[:]
    user.tokens.extend(valid)
    _check_count(len(user.tokens), "MAX_USER_TOKENS", limits.MAX_USER_TOKENS)


def _revoke_token(rules: AccessRules, token_id: str) -> None:
    for user in rules.users:
        token = _find(user.tokens, lambda other: other.id == token_id)
        if token is not None:
            user.tokens.remove(token)
            return
    raise AccessChangeRefused(f"there is no token {token_id!r}")


def _has_administrator(rules: AccessRules, now_ms: int) -> bool:
    """Whether a user with a valid token is an administrator."""
    roles = {role.name for role in rules.roles if role.administrator}
    return any(
        roles.intersection(user.roles) and any(_is_valid(token, now_ms) for token in user.tokens)
        for user in rules.users
    )


def _is_valid(token: AccessToken, now_ms: int) -> bool:
    return not 0 < token.expire_time_ms <= now_ms


def _user(rules: AccessRules, name: str) -> AccessUser:
    user = _find(rules.users, lambda other: other.name == name)
    if user is None:
        raise AccessChangeRefused(f"there is no user {name!r}")
    return user


def _find(items: Iterable[T], matches: Callable[[T], bool]) -> T | None:
    return next((item for item in items if matches(item)), None)


def _replace(items: "MutableSequence[T]", new: T, matches: Callable[[T], bool]) -> None:
    """Remove the matching items, and append the new one."""
    kept = [item for item in items if not matches(item)]
    del items[:]
    items.extend([*kept, new])


def _check_count(actual: int, limit: str, maximum: int) -> None:
    if actual > maximum:
        raise LimitExceeded(
            f"{actual:,} exceeds the maximum of {maximum:,}",
            limit=limit,
            maximum=maximum,
            actual=actual,
        )
