"""Reads the file of `kvorum apply`, and makes all checks that need no cluster.

An *entry* is one namespace, role or user. Its place, such as `users.shop`, names it in messages.

Rules of this module:

* A mistake makes only its own part of a role or user *unclear*, so that the other parts can still
  grant and withdraw rights. access_plan.py decides what an unclear part means.
* An error names its place in the file. It shows neither a token nor the path of a token file, which
  could be a token by mistake.
"""

import json
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import typer

from kvorum import limits
from kvorum._base.protocol import namespaces
from kvorum._base.protocol.bounded_input import read_all
from kvorum._base.security.connection import read_token_file
from kvorum._base.security.names import check_name
from kvorum._base.security.tokens import imported_token, token_id
from kvorum._calls.arguments import check_count, check_history
from kvorum._programs.cli_base import text
from kvorum._programs.cli_base.mistakes import has_placeholder, prefix_warnings
from kvorum._programs.cli_base.namespace_settings import parse_history, parse_quota
from kvorum._programs.cli_base.paths import open_source
from kvorum.errors import InvalidArgument
from kvorum.patterns.permissions import prefixes
from kvorumpb.v1.access_pb2 import AccessRole, AccessToken, Permission

MANAGED_BY: Final = "managed-by"
_INVALID_JSON: Final = "invalid JSON (TOML needs a file name that ends with .toml)"
_AMOUNT: Final = (str, int, float)
_TYPE_NAMES: Final[dict[object, str]] = {
    dict: "a table",
    list: "a list of texts",
    str: "a text",
    int: "an integer",
    bool: "true or false",
    _AMOUNT: "a number or a text",
}


class Mistake(NamedTuple):
    place: str
    reason: str


@dataclass(frozen=True, slots=True)
class Namespace:
    """The arguments of `Namespaces.create`."""

    replicas: int | None
    """None for `default`, which is on all nodes."""
    partitions: int
    history: float | None
    """None keeps the present setting, because a shorter history would delete revisions."""
    quota: int
    evict: bool


@dataclass(frozen=True, slots=True)
class Role:
    valid: AccessRole
    """The rights that the parts without a mistake grant."""
    may_be_admin: bool
    """`admin` is unclear."""
    unclear: set[str] | None
    """The stored names of the namespaces whose permissions are unclear. None means all."""


class TokenFile(NamedTuple):
    path: str
    token: str = ""
    """The ID under which its token is stored. Empty if the file is unusable."""
    is_missing: bool = False
    """The file cannot be opened, or is empty."""


@dataclass(frozen=True, slots=True)
class User:
    """`--revision` stores a digest of the `repr`, which must therefore stay the same."""

    roles: list[str] | None
    """None if they are unclear."""
    tokens: dict[str | None, AccessToken]
    """By `token_id`, which differs from the stored ID for a token of `kvorum token add`."""
    placeholders: list[int] = field(default_factory=list, init=False)
    """Always empty. It is part of the stored digests."""
    is_complete: bool
    """False if a token file is unusable."""
    files: list[TokenFile] | None = field(repr=False)
    """None if they are unclear."""
    shared: tuple[str, ...] = ()
    """The IDs of tokens that another user declares too. Only their present holder keeps them."""


@dataclass(frozen=True, slots=True)
class Owner:
    """Marks the users and roles of a file, so that a later run can delete them.

    The marks are part of the access rules. They therefore change atomically with their user or
    role, are in backups, and can only be changed by an administrator.
    """

    name: str

    @property
    def role(self) -> str:
        """The mark of a user, which is a role without permissions."""
        return f"{MANAGED_BY}-{self.name}"

    @property
    def record(self) -> str:
        """The name of the role that applied_entries.py describes."""
        return f"applied-by-{self.name}"

    @property
    def permission(self) -> Permission:
        """The mark of a role, which is a permission in a namespace that does not exist."""
        return Permission(namespace=MANAGED_BY, prefix=self.name.encode(), level=Permission.READ)


@dataclass(frozen=True, slots=True)
class Declaration:
    """The content of a file. The roles and users include the marks of the owner."""

    owner: Owner | None
    """None only without roles and users."""
    namespaces: dict[str, Namespace | None]
    """None for a namespace with a mistake."""
    roles: dict[str, Role]
    users: dict[str, User]
    mistakes: list[Mistake]

    def warnings(self) -> Iterator[str]:
        """Describe the parts that are valid, but are probably mistakes."""
        for name, role in self.roles.items():
            for warning in prefix_warnings(one.prefix.decode() for one in role.valid.permissions):
                yield f"roles.{name}: {warning}"


def read(file: str) -> Declaration:
    """Read the file and its token files. Raises InvalidArgument or OSError if it is unusable."""
    with open_source(file) as source, _at(file):
        content = text.decode(read_all(source, limits.MAX_SETTINGS_FILE_BYTES, file))
        is_toml = file.lower().endswith(".toml")
        with _at("invalid TOML" if is_toml else _INVALID_JSON):
            parse = tomllib.loads if is_toml else partial(json.loads, object_pairs_hook=_unique)
            try:
                document = parse(content)
            except RecursionError:
                raise InvalidArgument("its arrays or tables are nested too deeply") from None
        table = _table(document, owner=str, namespaces=dict, roles=dict, users=dict)
        owner = Owner(table["owner"]) if table.get("owner") else None
        if owner is None and (table.get("roles") or table.get("users")):
            raise InvalidArgument(
                'roles and users need an owner, such as owner = "ops" in the first line. Otherwise,'
                " those that you delete from the file would keep their access"
            )
        mistakes: list[Mistake] = []
        valid = _entries(table, "namespaces", lambda name, one, _: _namespace(name, one), mistakes)
        spaces = {name: valid.get(name) for name in sorted(table.get("namespaces", ()))}
        if owner is None:
            return Declaration(None, spaces, {}, {}, mistakes)
        roles = _entries(table, "roles", partial(_role, owner), mistakes)
        users = _entries(table, "users", partial(_user, owner, Path(file).parent), mistakes)
        if users:
            with _at("owner"):
                roles[owner.role] = _role(owner, owner.role, {}, [])
        _mark_shared_tokens(users, mistakes)
        return Declaration(owner, spaces, roles, users, mistakes)


def _mark_shared_tokens(users: dict[str, User], mistakes: list[Mistake]) -> None:
    counts = Counter(one.id for user in users.values() for one in user.tokens.values())
    for name, user in users.items():
        if shared := [one.id for one in user.tokens.values() if counts[one.id] > 1]:
            users[name] = replace(user, shared=tuple(shared))
            mistakes.append(
                Mistake(f"users.{name}", f"another user has the same token {shared[0]}")
            )


def _namespace(name: str, value: object) -> Namespace:
    if namespaces.check_name(name) == MANAGED_BY:
        raise InvalidArgument("this name is reserved")
    if name == namespaces.DEFAULT:
        table, replicas = _table(value, history=_AMOUNT, quota=_AMOUNT), None
    else:
        table = _table(
            value, replicas=int, partitions=int, history=_AMOUNT, quota=_AMOUNT, evict=bool
        )
        replicas = table.get("replicas", limits.DEFAULT_REPLICAS)
        if namespaces.check_limit("replicas", replicas, "MAX_REPLICAS") < 1:
            raise InvalidArgument("a namespace needs at least one replica")
    partitions = check_count("partitions", table.get("partitions", 0))
    namespaces.check_limit("partitions", partitions, "MAX_PARTITIONS")
    with _at("history"):
        history = parse_history(str(table["history"])) if "history" in table else None
        history = history and check_history(history)
    with _at("quota"):
        quota = check_count("quota", parse_quota(str(table.get("quota", 0))))
    if table.get("evict") and not quota:
        raise InvalidArgument("evict needs a quota, such as 1GiB")
    return Namespace(replicas, partitions, history, quota, table.get("evict", False))


def _role(owner: Owner, name: str, value: object, reasons: list[str]) -> Role:
    check_name(name, "role")
    table = _clear_parts(value, reasons, admin=bool, namespaces=dict)
    admin, spaces = table.get("admin", False), table.get("namespaces", {})
    permissions: list[Permission] = []
    unclear = set()
    for namespace, granted in sorted((spaces or {}).items()):
        try:
            permissions += _permissions(namespace, granted)
        except ValueError as error:
            reasons.append(f"{_place('namespaces', namespace)}: {error}")
            unclear.add("" if namespace == namespaces.DEFAULT else namespace)
    if admin is None and permissions:
        admin = False  # A valid role cannot have both.
    if admin and (permissions or unclear):
        reasons.append("admin allows everything everywhere: remove admin or namespaces")
    if admin and reasons:
        admin = None
    permissions.append(owner.permission)
    valid = AccessRole(name=name, administrator=bool(admin), permissions=permissions)
    return Role(valid, admin is None, None if spaces is None else unclear)


def _permissions(namespace: str, value: object) -> list[Permission]:
    stored = "" if namespace == namespaces.DEFAULT else namespaces.check_name(namespace)
    table = _table(value, read=list, write=list, patterns=list, read_patterns=list)
    permissions = [
        Permission(prefix=prefix.encode(), level=level, namespace=stored)
        for level, keys, patterns in (
            (Permission.READ, table.get("read", ()), table.get("read_patterns", ())),
            (Permission.WRITE, table.get("write", ()), table.get("patterns", ())),
        )
        for prefix in sorted({*chain(keys, *map(prefixes, patterns))})
    ]
    for permission in permissions:
        namespaces.check_limit("bytes of a prefix", len(permission.prefix), "MAX_KEY_BYTES")
    return permissions


def _user(owner: Owner, folder: Path, name: str, value: object, reasons: list[str]) -> User:
    check_name(name, "user")
    table = _clear_parts(value, reasons, roles=list, token_files=list)
    roles, paths = table.get("roles", []), table.get("token_files", [])
    tokens, files = {}, []
    for number, path in enumerate(paths or ()):
        token = None
        try:
            token = read_token_file(folder / path)
            stored = tokens[token_id(token)] = _declared_token(token)
        except (OSError, ValueError) as error:
            cause = getattr(error, "strerror", None) or "it is not a text file"
            reason = f"cannot read the file: {cause}" if token is None else error
            reasons.append(f"token_files[{number}]: {reason}")
            files.append(TokenFile(path, is_missing=isinstance(error, OSError) or token == ""))
        else:
            files.append(TokenFile(path, stored.id))
    if roles is not None:
        roles = [*roles, owner.role]
    is_complete = all(file.token for file in files)
    return User(roles, tokens, is_complete, None if paths is None else files)


def _declared_token(token: str) -> AccessToken:
    if has_placeholder(token):
        raise InvalidArgument(
            "the token is a placeholder that nothing has replaced, so others can know it: write the"
            " output of `openssl rand -hex 32` into the file"
        )
    return imported_token(token)


def _table(value: object, **types: type | tuple[type, ...]) -> dict[str, Any]:
    """Like `_clear_parts`, but raises InvalidArgument for a mistake."""
    reasons: list[str] = []
    table = _clear_parts(value, reasons, **types)
    if reasons:
        raise InvalidArgument(reasons[0])
    return table


def _clear_parts(
    value: object, reasons: list[str], **types: type | tuple[type, ...]
) -> dict[str, Any]:
    """Check the keys and types of a table. As in the values of Helm, null means absent.

    The result has None for each key that is unclear. The mistakes are added to `reasons`.
    """
    if not isinstance(value, dict | None):
        reasons.append(f"expected a table with {', '.join(types)}")
        return dict.fromkeys(types)
    table: dict[str, Any] = {}
    for key, item in (value or {}).items():
        if (wanted := types.get(key)) is None:
            reasons.append(f"unknown key {key!r}: use {', '.join(types)}")
            table = dict.fromkeys(types) | table  # It may be a misspelling of any absent key.
        elif item is not None:
            fits = isinstance(item, wanted) and isinstance(item, bool) == (wanted is bool)
            if fits and wanted is list:
                fits = all(isinstance(element, str) for element in item)
            if not fits:
                reasons.append(f"{key} must be {_TYPE_NAMES[wanted]}")
            table[key] = item if fits else None
    return table


def _entries[T](
    table: dict[str, Any],
    key: str,
    parse: Callable[[str, object, list[str]], T],
    mistakes: list[Mistake],
) -> dict[str, T]:
    parsed: dict[str, T] = {}
    for name, value in sorted(table.get(key, {}).items()):
        reasons: list[str] = []
        try:
            parsed[name] = parse(name, value, reasons)
        except (ValueError, typer.BadParameter) as error:
            reasons.append(str(error))
        mistakes += [Mistake(_place(key, name), reason) for reason in reasons]
    return parsed


def _place(key: str, name: str) -> str:
    return f"{key}.{name if name.isprintable() else repr(name)}"


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise InvalidArgument(f"the key {key!r} is repeated")
    return dict(pairs)


@contextmanager
def _at(place: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, typer.BadParameter) as error:
        raise InvalidArgument(f"{place}: {error}") from None
