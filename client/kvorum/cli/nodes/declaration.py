"""Reads the file of `kvorum apply`, and makes all checks that need no cluster.

An *entry* is one namespace, role or user. Its place, such as `users.shop`, names it in messages.

Rules of this module:

* A mistake in one entry does not affect the others, so that it cannot delay their revocations.
* An error names its place in the file. It shows neither a token nor the path of a token file, which
  could be a token by mistake.
"""

import json
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import typer

from kvorum import limits
from kvorum._calls.arguments import check_count, check_history
from kvorum._shared import namespaces
from kvorum.cli.common import text
from kvorum.cli.common.mistakes import has_placeholder, prefix_warnings
from kvorum.cli.common.paths import open_source
from kvorum.cli.nodes.namespace import parse_history, parse_quota
from kvorum.errors import InvalidArgument
from kvorum.patterns.permissions import prefixes
from kvorum.security.connection import read_token_file
from kvorum.security.names import check_name
from kvorum.security.tokens import imported_token, token_id
from kvorumpb.v1.access_pb2 import AccessRole, AccessToken, Permission

T = TypeVar("T")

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
class User:
    roles: list[str]
    tokens: dict[str | None, AccessToken]
    """By `token_id`, which differs from the stored ID for a token of `kvorum token add`."""
    placeholders: list[int]
    """The positions of the token files whose content looks like a placeholder."""
    is_complete: bool
    """False if a token file is unusable. Any stored token of the user could be from that file."""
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
    def permission(self) -> Permission:
        """The mark of a role, which is a permission in a namespace that does not exist."""
        return Permission(namespace=MANAGED_BY, prefix=self.name.encode(), level=Permission.READ)


@dataclass(frozen=True, slots=True)
class Declaration:
    """The content of a file. The roles and users include the marks of the owner.

    An entry is None if it is declared, but must be left as it is, for example because of a mistake.
    """

    owner: Owner | None
    namespaces: dict[str, Namespace | None]
    roles: dict[str, AccessRole | None]
    users: dict[str, User | None]
    mistakes: list[Mistake]

    def entries(self) -> dict[str, object]:
        """Return the entries that are to be applied, by their places."""
        tables: dict[str, Mapping[str, object]] = {
            "namespaces": self.namespaces,
            "roles": self.roles,
            "users": self.users,
        }
        return {
            f"{key}.{name}": entry
            for key, table in tables.items()
            for name, entry in table.items()
            if entry
        }

    def without(self, places: set[str]) -> "Declaration":
        """Return a copy that leaves these entries as they are."""

        def rest(key: str, table: dict[str, T | None]) -> dict[str, T | None]:
            return {name: None if f"{key}.{name}" in places else table[name] for name in table}

        return replace(
            self,
            namespaces=rest("namespaces", self.namespaces),
            roles=rest("roles", self.roles),
            users=rest("users", self.users),
        )

    def warnings(self) -> Iterator[str]:
        """Describe the parts that are valid, but are probably mistakes."""
        for name, role in self.roles.items():
            permissions = role.permissions if role else ()
            for warning in prefix_warnings(one.prefix.decode() for one in permissions):
                yield f"roles.{name}: {warning}"
        for name, user in self.users.items():
            for number in user.placeholders if user else ():
                yield (
                    f"users.{name}: token_files[{number}]: the token looks like a placeholder, but"
                    " is used as it is, so it could be guessed: put a random token into the file,"
                    " and apply again"
                )


def read(file: str) -> Declaration:
    """Read the file and its token files. Raises InvalidArgument or OSError if it is unusable."""
    with open_source(file) as source, _at(file):
        content = text.decode(source.read())
        is_toml = file.lower().endswith(".toml")
        with _at("invalid TOML" if is_toml else _INVALID_JSON):
            parse = tomllib.loads if is_toml else partial(json.loads, object_pairs_hook=_unique)
            document = parse(content)
        table = _table(document, owner=str, namespaces=dict, roles=dict, users=dict)
        owner = Owner(table["owner"]) if table.get("owner") else None
        mistakes: list[Mistake] = []
        spaces = _entries(table, "namespaces", _namespace, mistakes)
        roles = _entries(table, "roles", partial(_role, owner), mistakes)
        read_user = partial(_user, owner, Path(file).parent, mistakes)
        users = _entries(table, "users", read_user, mistakes)
        if owner and users:
            with _at("owner"):
                roles[owner.role] = _role(owner, owner.role, {})
        _mark_shared_tokens(users, mistakes)
        return Declaration(owner, spaces, roles, users, mistakes)


def _mark_shared_tokens(users: dict[str, User | None], mistakes: list[Mistake]) -> None:
    counts = Counter(one.id for user in users.values() if user for one in user.tokens.values())
    for name, user in users.items():
        if user and (shared := [one.id for one in user.tokens.values() if counts[one.id] > 1]):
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


def _role(owner: Owner | None, name: str, value: object) -> AccessRole:
    check_name(name, "role")
    table = _table(value, admin=bool, namespaces=dict)
    permissions: list[Permission] = []
    for namespace, granted in sorted(table.get("namespaces", {}).items()):
        with _at(_place("namespaces", namespace)):
            permissions += _permissions(namespace, granted)
    if table.get("admin") and permissions:
        raise InvalidArgument("admin allows everything everywhere: remove admin or namespaces")
    permissions += [owner.permission] if owner else []
    namespaces.check_limit("permissions", len(permissions), "MAX_ROLE_PERMISSIONS")
    return AccessRole(name=name, administrator=table.get("admin", False), permissions=permissions)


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


def _user(
    owner: Owner | None, folder: Path, mistakes: list[Mistake], name: str, value: object
) -> User:
    check_name(name, "user")
    table = _table(value, roles=list, token_files=list)
    tokens, placeholders, is_complete = {}, [], True
    for number, path in enumerate(table.get("token_files", ())):
        try:
            token = _read_token(folder / path)
            tokens[token_id(token)] = imported_token(token)
        except ValueError as error:
            mistakes.append(Mistake(f"users.{name}", f"token_files[{number}]: {error}"))
            is_complete = False
        else:
            placeholders += [number] if has_placeholder(token) else []
    namespaces.check_limit("tokens", len(tokens), "MAX_USER_TOKENS")
    roles = table.get("roles", []) + ([owner.role] if owner else [])
    return User(roles, tokens, placeholders, is_complete)


def _read_token(path: Path) -> str:
    try:
        return read_token_file(path)
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not a text file"
        raise InvalidArgument(f"cannot read the file: {reason}") from None


def _table(value: object, **types: type | tuple[type, ...]) -> dict[str, Any]:
    """Check the keys and types of a table. As in the values of Helm, null means absent."""
    if not isinstance(value, dict | None):
        raise InvalidArgument(f"expected a table with {', '.join(types)}")
    table = value or {}
    for key, item in table.items():
        if (wanted := types.get(key)) is None:
            raise InvalidArgument(f"unknown key {key!r}: use {', '.join(types)}")
        fits = isinstance(item, wanted) and isinstance(item, bool) == (wanted is bool)
        if fits and wanted is list:
            fits = all(isinstance(element, str) for element in item)
        if not fits and item is not None:
            raise InvalidArgument(f"{key} must be {_TYPE_NAMES[wanted]}")
    return {key: item for key, item in table.items() if item is not None}


def _entries(
    table: dict[str, Any], key: str, parse: Callable[[str, object], T], mistakes: list[Mistake]
) -> dict[str, T | None]:
    parsed: dict[str, T | None] = {}
    for name, value in sorted(table.get(key, {}).items()):
        try:
            parsed[name] = parse(name, value)
        except (ValueError, typer.BadParameter) as error:
            parsed[name] = None
            mistakes.append(Mistake(_place(key, name), str(error)))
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
