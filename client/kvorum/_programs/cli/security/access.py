"""`kvorum auth | role | user | token`: access control."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.markup import escape

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.mistakes import prefix_warnings
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import ClusterOption, JsonOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, cluster_addresses
from kvorum.errors import InvalidArgument

if TYPE_CHECKING:
    from kvorum._programs.admin.access import AccessAdmin
    from kvorumpb.v1.access_pb2 import AccessRole, AccessRules

type _Prefixes = dict[str, list[str]]
"""The prefixes for "read" and for "write"."""

auth = typer.Typer(help="Enable and disable access control.", no_args_is_help=True)
role = typer.Typer(help="Manage roles, which grant permissions on keys.", no_args_is_help=True)
user = typer.Typer(help="Manage users and their roles.", no_args_is_help=True)
token = typer.Typer(help="Manage the tokens of users.", no_args_is_help=True)

RoleArgument = Annotated[str, typer.Argument(metavar="ROLE", help="The name of the role.")]
UserArgument = Annotated[str, typer.Argument(metavar="USER", help="The name of the user.")]


@auth.command()
def enable(
    *,
    administrator: Annotated[
        str | None,
        typer.Option(
            "--admin", metavar="USER", help="Create this administrator, and print a token."
        ),
    ] = None,
    target: ClusterOption = None,
) -> None:
    """Require a token or a certificate from every client, and check permissions.

    At least one administrator must exist: a user with an administrator role and a token.
    """

    async def work(admin: AccessAdmin) -> list[str]:
        if administrator is not None:
            await admin.put_role("administrator", administrator=True)
            await admin.put_user(administrator, roles=["administrator"])
            # Print the token before `enable`, which can fail: the token is already valid.
            print(await admin.add_token(administrator), flush=True)
        rules = await admin.rules()
        await admin.enable()
        roles = {role.name for role in rules.roles if role.administrator}
        return [user.name for user in rules.users if roles.intersection(user.roles)]

    # Print all administrators, because until now everybody could create one.
    administrators = ", ".join(_run(target, work)) or "only those with a certificate"
    console.err().print(f"access control is enabled; administrators: {escape(administrators)}")


@auth.command()
def disable(*, target: ClusterOption = None) -> None:
    """Disable access control: all clients that can connect have all permissions.

    Users, roles and tokens are kept. Nodes that other machines can reach need the setting
    `insecure` first.
    """
    _run(target, lambda admin: admin.disable())
    console.err().print("access control is disabled: all clients have all permissions")


@auth.command()
def whoami(*, as_json: JsonOption = False, target: ClusterOption = None) -> None:
    """Show your user name and roles."""
    caller = _run(target, lambda admin: admin.caller())
    if as_json:
        facts = {
            "enabled": caller.enabled,
            "user": caller.user or None,
            "roles": list(caller.roles),
            "administrator": caller.administrator,
        }
        print(json.dumps(facts))
    elif caller.enabled:
        roles = ", ".join(caller.roles) or ("administrator" if caller.administrator else "no roles")
        console.out().print(f"{escape(caller.user)} ({escape(roles)})")
    else:
        console.out().print("access control is disabled")


def _complete_pattern(incomplete: str) -> list[str]:
    from kvorum.patterns.permissions import KINDS  # noqa: PLC0415 - imports protobuf

    return [kind for kind in KINDS if kind.startswith(incomplete)]


@role.command("set")
def set_role(
    name: RoleArgument,
    *,
    read: Annotated[
        list[str] | None,
        typer.Option(metavar="PREFIX", help="Allow reading these keys. Can be repeated."),
    ] = None,
    write: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PREFIX", help="Allow reading and writing these keys. Can be repeated."
        ),
    ] = None,
    patterns: Annotated[
        list[str] | None,
        typer.Option(
            "--pattern",
            metavar="KIND:NAME",
            help="Allow using this pattern, such as queue:mails. Can be repeated.",
            autocompletion=_complete_pattern,
        ),
    ] = None,
    read_patterns: Annotated[
        list[str] | None,
        typer.Option(
            "--read-pattern",
            metavar="KIND:NAME",
            help="Allow only reading this pattern. Can be repeated.",
            autocompletion=_complete_pattern,
        ),
    ] = None,
    administrator: Annotated[
        bool, typer.Option("--admin", help="Grant all permissions, including administration.")
    ] = False,
    namespace: NamespaceOption = None,
    as_json: JsonOption = False,
    target: ClusterOption = None,
) -> None:
    """Create a role, or replace its permissions in one namespace.

    The role keeps its permissions in other namespaces. A permission covers all partitions, and
    can be granted before its namespace exists.

    A prefix applies to all keys, rate limits and indexes that begin with it. "" applies to all.

    The KIND of a pattern is cache, celery, channels, chunked, collection, counter, django_tasks,
    election, expiring, flags, lock, queue, rate_limiter, semaphore, sessions, sharded_counter or
    stream. NAME is the name in the program; celery, channels, django_tasks, flags and sessions have
    a default. 'lock:invoice:*' means all names with this beginning.
    """
    readable, writable = _prefixes(read, read_patterns), _prefixes(write, patterns)
    for warning in prefix_warnings(readable + writable):
        console.warn(warning)
    chosen = choose_namespace(choose_target(target), namespace) or DEFAULT

    async def work(admin: AccessAdmin) -> dict[str, _Prefixes]:
        before = (await admin.rules()).roles  # the change may take this right from the caller
        await admin.put_role(
            name, read=readable, write=writable, administrator=administrator, namespace=chosen
        )
        return next((_by_namespace(role) for role in before if role.name == name), {})

    prefixes = {**_run(target, work), chosen: {"read": readable, "write": writable}}
    granted = _summary(name, administrator, prefixes)
    if as_json:
        print(json.dumps(granted))
    elif patterns or read_patterns or prefixes.keys() != {DEFAULT}:
        console.err().print(escape(f"role {name}: {_describe(granted, '; ')}"))


@role.command("show")
def show_role(
    name: RoleArgument, *, as_json: JsonOption = False, target: ClusterOption = None
) -> None:
    """Show the permissions of a role, with one line for each namespace."""
    roles = _run(target, lambda admin: admin.rules()).roles
    found = next((_granted(role) for role in roles if role.name == name), None)
    if found is None:
        raise InvalidArgument(f"there is no role {name!r}: `kvorum role list` shows the names")
    if as_json:
        print(json.dumps(found))
    else:
        console.out().print(escape(_describe(found)))


@role.command("remove")
def remove_role(name: RoleArgument, *, target: ClusterOption = None) -> None:
    """Delete a role, and remove it from its users."""
    _run(target, lambda admin: admin.remove_role(name))


@role.command("list")
def list_roles(*, as_json: JsonOption = False, target: ClusterOption = None) -> None:
    """Show all roles and their permissions."""
    roles = _run(target, lambda admin: admin.rules()).roles
    if as_json:
        print(json.dumps([_granted(role) for role in roles], indent=2))
        return
    table = console.new_table("role", "permissions")
    for role in roles:
        table.add_row(escape(role.name), escape(_describe(_granted(role))))
    console.out().print(table)


@user.command("add")
def add_user(
    name: UserArgument,
    *,
    roles: Annotated[
        list[str] | None,
        typer.Option("--role", metavar="ROLE", help="A role of the user. Can be repeated."),
    ] = None,
    target: ClusterOption = None,
) -> None:
    """Create a user, or replace the roles of a user."""
    _run(target, lambda admin: admin.put_user(name, roles=roles or ()))


@user.command("remove")
def remove_user(name: UserArgument, *, target: ClusterOption = None) -> None:
    """Delete a user and all tokens of the user."""
    _run(target, lambda admin: admin.remove_user(name))


@user.command("list")
def list_users(*, as_json: JsonOption = False, target: ClusterOption = None) -> None:
    """Show all users with their roles and token IDs."""
    rules = _run(target, lambda admin: admin.rules())
    if as_json:
        print(json.dumps(_users(rules), indent=2))
        return
    table = console.new_table("user", "roles", "tokens")
    for user in rules.users:
        tokens = [
            f"{token.id} (until {_date(token.expire_time_ms)})"
            if token.expire_time_ms
            else token.id
            for token in user.tokens
        ]
        table.add_row(escape(user.name), escape(", ".join(user.roles)), ", ".join(tokens))
    console.out().print(table)
    if not rules.enabled:
        console.err().print("access control is disabled: `kvorum auth enable`")


@token.command("add")
def add_token(
    name: UserArgument,
    *,
    expires: Annotated[
        float | None,
        typer.Option(
            parser=seconds(1), metavar=METAVAR, help="When the token expires. Default: never."
        ),
    ] = None,
    target: ClusterOption = None,
) -> None:
    """Create a token, and print it. It cannot be displayed again.

    Clients read the token from the environment variable KVORUM_TOKEN, or from the file that
    KVORUM_TOKEN_FILE names.
    """
    end = None if expires is None else datetime.now(UTC) + timedelta(seconds=expires)
    print(_run(target, lambda admin: admin.add_token(name, expires_at=end)))


@token.command("revoke")
def revoke_token(
    token_id: Annotated[
        str,
        typer.Argument(metavar="ID", help="The ID from `kvorum user list`, or the whole token."),
    ],
    *,
    target: ClusterOption = None,
) -> None:
    """Revoke a token. This also affects open connections."""
    _run(target, lambda admin: admin.revoke_token(token_id))


def _run[T](target: str | None, work: Callable[[AccessAdmin], Awaitable[T]]) -> T:
    from kvorum._programs.admin.access import AccessAdmin  # noqa: PLC0415 - imports grpc

    async def connected() -> T:
        async with AccessAdmin(cluster_addresses(choose_target(target))) as admin:
            return await work(admin)

    return asyncio.run(connected())


def _prefixes(given: list[str] | None, patterns: list[str] | None) -> list[str]:
    from kvorum.patterns.permissions import prefixes  # noqa: PLC0415 - imports protobuf

    return list(dict.fromkeys(chain(given or (), *map(prefixes, patterns or ()))))


def _by_namespace(role: AccessRole) -> dict[str, _Prefixes]:
    prefixes: dict[str, _Prefixes] = {}
    for permission in role.permissions:
        levels = prefixes.setdefault(permission.namespace or DEFAULT, {"read": [], "write": []})
        level = "write" if permission.level == permission.WRITE else "read"
        levels[level].append(permission.prefix.decode(errors="backslashreplace"))
    return prefixes


def _granted(role: AccessRole) -> dict[str, Any]:
    return _summary(role.name, role.administrator, _by_namespace(role))


def _summary(name: str, administrator: bool, prefixes: dict[str, _Prefixes]) -> dict[str, Any]:
    """A role as JSON. `read` and `write` are those of `default`."""
    summary: dict[str, Any] = {"name": name, "administrator": administrator}
    summary |= prefixes.get(DEFAULT, {"read": [], "write": []})
    others = {
        namespace: levels
        for namespace, levels in sorted(prefixes.items())
        if namespace != DEFAULT and any(levels.values())
    }
    return {**summary, "namespaces": others} if others else summary


def _describe(granted: dict[str, Any], separator: str = "\n") -> str:
    if granted["administrator"]:
        return "everything"
    if "namespaces" not in granted:
        return _describe_prefixes(granted) or "nothing"
    return separator.join(
        f"in {namespace}: {described}"
        for namespace, levels in {DEFAULT: granted, **granted["namespaces"]}.items()
        if (described := _describe_prefixes(levels))
    )


def _describe_prefixes(levels: _Prefixes) -> str:
    return "; ".join(
        f"{level} {', '.join(f'{prefix}*' for prefix in levels[level])}"
        for level in ("read", "write")
        if levels[level]
    )


def _users(rules: AccessRules) -> list[dict[str, object]]:
    return [
        {
            "name": user.name,
            "roles": list(user.roles),
            "tokens": [
                {
                    "id": token.id,
                    "expires_at": _date(token.expire_time_ms) if token.expire_time_ms else None,
                }
                for token in user.tokens
            ],
        }
        for user in rules.users
    ]


def _date(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")
