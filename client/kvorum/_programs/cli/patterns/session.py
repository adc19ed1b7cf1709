"""`kvorum session`: lists and ends the sessions of a user in a `SessionStore`.

Rule of this module: the output has neither tokens nor the data of sessions, which can be secret.
"""

from typing import Annotated, Final

import typer

from kvorum import KV, limits
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import with_store
from kvorum.patterns import SessionStore

_DEFAULT_NAME: Final = "session"
_ID_LENGTH: Final = 16
_NOT_FOUND: Final = (
    "no session was found. If you expected one, compare the user, --name and --namespace with those"
    " of the program"
)

app = typer.Typer(help="List and end the login sessions of a user.", no_args_is_help=True)

UserArgument = Annotated[str, typer.Argument(help="The user, as the program names it at a login.")]
NameOption = Annotated[
    str, typer.Option("--name", metavar="NAME", help="The name of the SessionStore.")
]


@app.command("list")
def list_(
    user: UserArgument,
    *,
    name: NameOption = _DEFAULT_NAME,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show the sessions of a user, the oldest first. Their IDs cannot be used to log in."""
    sessions = with_store(target, namespace, timeout, lambda kv: _open(kv, name).of_user(user))
    rows = [
        {
            "id": session.id,
            "created_at": session.created_at.isoformat(timespec="seconds"),
            "expires_at": session.expires_at.isoformat(timespec="seconds"),
        }
        for session in sorted(sessions, key=lambda session: session.created_at)
    ]
    if as_json:
        print_json({"sessions": rows})
    elif rows:
        table = console.new_table("id", "created", "expires")
        for row in rows:
            table.add_row(*map(console.line, row.values()))
        console.out().print(table)
    else:
        console.hint(_NOT_FOUND)


@app.command()
def end(
    user: UserArgument,
    *,
    session_id: Annotated[
        str | None, typer.Option("--id", metavar="ID", help="End only this session.")
    ] = None,
    name: NameOption = _DEFAULT_NAME,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """End all sessions of a user, who then has to log in again.

    The exit status is 1 if no session was ended.
    """
    # A token that is given by mistake must not reach error messages or the audit log.
    if session_id is not None and len(session_id) != _ID_LENGTH:
        raise typer.BadParameter("--id needs an ID that `kvorum session list` shows")

    async def destroy(kv: KV) -> int:
        if session_id is None:
            return await _open(kv, name).destroy_all(user)
        return int(await _open(kv, name).destroy_one(user, session_id))

    ended = with_store(target, namespace, timeout, destroy)
    if as_json:
        print_json({"ended": ended})
    elif ended:
        console.out().print(f"ended {ended}")
    if not ended:
        console.hint(_NOT_FOUND)
        raise typer.Exit(FAILED)


def _open(kv: KV, name: str) -> SessionStore:
    return SessionStore(kv, name=name, ttl=1)  # Only new sessions would get this TTL.
