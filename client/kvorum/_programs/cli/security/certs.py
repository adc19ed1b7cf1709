"""`kvorum certs`: a CA, and certificates for nodes, clients and administrators."""

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.options import JsonOption

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kvorum._base.security.certificates import CertificateDirectory, Issued

app = typer.Typer(help="Create and renew certificates for TLS.", no_args_is_help=True)

DirectoryOption = Annotated[
    Path,
    typer.Option(
        "--dir", envvar="KVORUM_CERTS_DIR", help="The directory for certificates and keys."
    ),
]
DaysOption = Annotated[
    int, typer.Option(metavar="N", min=1, max=36_500, help="The validity in days.")
]
NameArgument = Annotated[str, typer.Argument(help="The name of the certificate and its files.")]

DEFAULT_DIRECTORY = Path("certs")


@app.command()
def ca(*, directory: DirectoryOption = DEFAULT_DIRECTORY, days: DaysOption = 3650) -> None:
    """Create the CA, which signs all other certificates.

    Copy `ca.crt` to all nodes and clients. Keep `ca.key` secret: with this file, anybody can create
    an administrator.
    """
    _report(directory, [_open(directory).create_ca(days=days)])


@app.command()
def node(
    name: NameArgument,
    hosts: Annotated[
        list[str], typer.Argument(help="All host names and IP addresses of the node.")
    ],
    *,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    days: DaysOption = 365,
) -> None:
    """Create or replace the certificate of a node."""
    _issue(directory, name, "NODE", hosts, days)


@app.command()
def client(
    name: NameArgument, *, directory: DirectoryOption = DEFAULT_DIRECTORY, days: DaysOption = 365
) -> None:
    """Create or replace the certificate of a client.

    If access control is enabled, the client has the permissions of the user with the same name.
    """
    _issue(directory, name, "CLIENT", (), days)


@app.command()
def admin(
    name: NameArgument, *, directory: DirectoryOption = DEFAULT_DIRECTORY, days: DaysOption = 365
) -> None:
    """Create or replace the certificate of an administrator.

    The certificate grants all permissions and cannot be revoked before it expires. As an
    alternative, create a user with an administrator role, which you can delete at any time.
    """
    _issue(directory, name, "ADMINISTRATOR", (), days)


@app.command()
def renew(
    *,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    within_days: Annotated[
        int, typer.Option(metavar="N", min=0, help="Renew certificates that expire within N days.")
    ] = 30,
) -> None:
    """Renew all certificates that expire soon.

    Then copy them to their nodes and clients, which use the new files without a restart. New
    certificates are valid for a year, and a new CA for ten years.
    """
    renewed = _open(directory).renew(within_days=within_days)
    if renewed:
        _report(directory, renewed)
    else:
        console.err().print(f"no certificate expires within {within_days} days")


@app.command("list")
def list_(*, directory: DirectoryOption = DEFAULT_DIRECTORY, as_json: JsonOption = False) -> None:
    """Show all certificates."""
    issued = _open(directory).all()
    if as_json:
        rows = [
            {
                "name": certificate.name,
                "kind": certificate.kind.name.lower(),
                "hosts": certificate.hosts,
                "expires_at": certificate.expires_at.isoformat(),
            }
            for certificate in issued
        ]
        print(json.dumps(rows, indent=2))
        return
    table = console.new_table(
        "name", "kind", "hosts", "expires", "days left", numbers=["days left"]
    )
    for certificate in issued:
        left = (certificate.expires_at - datetime.now(UTC)).days
        days = f"[red]{left}[/]" if left < 30 else str(left)
        table.add_row(
            escape(certificate.name),
            certificate.kind.name.lower(),
            escape(", ".join(certificate.hosts)),
            f"{certificate.expires_at:%Y-%m-%d}",
            days,
        )
    console.out().print(table)


def _issue(directory: Path, name: str, kind: str, hosts: Iterable[str], days: int) -> None:
    from kvorum._base.security.certificates import Kind  # noqa: PLC0415 - of the extra `node`

    issued = _open(directory).issue(name, Kind[kind], hosts, days=days)
    _report(directory, [issued])


def _open(directory: Path) -> CertificateDirectory:
    with console.require_node_extra("`kvorum certs`"):
        from kvorum._base.security.certificates import CertificateDirectory  # noqa: PLC0415 - as above

    return CertificateDirectory(directory)


def _report(directory: Path, issued: Iterable[Issued]) -> None:
    for certificate in issued:
        file = "ca" if certificate.kind.name == "CA" else certificate.name
        path = console.show_path(directory / file)
        console.out().print(
            f"{escape(path)}.crt and .key: valid until {certificate.expires_at:%Y-%m-%d}",
            soft_wrap=True,
        )
