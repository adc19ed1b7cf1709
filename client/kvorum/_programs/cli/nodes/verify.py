"""`kvorum verify`: checks that all members of a cluster have the same data."""

import json
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Final

import typer
from rich.markup import escape

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, ClusterOption, JsonOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_admin
from kvorum._programs.monitoring import placement
from kvorum.errors import KvorumError, NamespaceNotFound

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin
    from kvorum._programs.admin.verification import Verification

TIMEOUT_SECONDS: Final = 86_400.0
ELECTION_SECONDS: Final = 3.0
"""How long a group without a leader may delay the verification of the other groups."""
SHOWN_DIGITS: Final = 16
"""The length of the hash in the summary. `--json` prints the complete hash."""

STYLES: Final = {"same": "green", "corrupt": "bold red", "unknown": "yellow"}
_WAITING: Final = "waiting for the hashes of all members"


def verify(
    *,
    as_json: JsonOption = False,
    target: ClusterOption = None,
    namespace: NamespaceOption = None,
    timeout: Annotated[
        float,
        typer.Option(
            parser=seconds(0.1),
            metavar=METAVAR,
            help="How long to wait for members that still read their data.",
        ),
    ] = TIMEOUT_SECONDS,
) -> None:
    """Check that all members have the same data, in all namespaces or in the one that you name.

    If a minority of the members has different data, these members stop and must be replaced. The
    exit status is 1 then, and also if no majority has the same data. A member that does not answer
    is reported as `unknown`, which is not an error.

    Each member reads all of its data, which can take a minute for each GB. If no majority has the
    same data, all members are `unknown` and none stops. The leader logs the hash of each member.

    A corrupt member keeps the file CORRUPT in its data directory. If only such a directory is left,
    delete this file, so that `kvorum recover` can open it.

    The members also compare their data by themselves. Their setting `verify_interval_seconds`
    changes the interval, and must be the same on all of them.
    """
    name = choose_namespace(choose_target(target), namespace)
    with console.err().status(_WAITING) as spinner:
        results = with_admin(target, lambda admin: _verify(admin, name, timeout, spinner.update))
    is_sound = all(not isinstance(one, KvorumError) and one.is_sound for one in results.values())
    main = results.get(name or DEFAULT)
    if as_json:
        facts = {} if main is None or isinstance(main, KvorumError) else _describe(main)
        if len(results) > 1 or main is None:
            facts["groups"] = {
                group: {"sound": False, "error": str(one)}
                if isinstance(one, KvorumError)
                else _describe(one)
                for group, one in results.items()
            }
        print(json.dumps(facts | {"sound": is_sound}, indent=2))
    elif len(results) == 1 and main is not None and not isinstance(main, KvorumError):
        _print(main)
    else:
        _print_groups(results)
    if not is_sound:
        raise typer.Exit(FAILED)


async def _verify(
    admin: ClusterAdmin, name: str, timeout: float, show: Callable[[str], None]
) -> dict[str, Verification | KvorumError]:
    """Verify one group after the other, because each of them reads all of its data."""
    look = await placement.look(admin, name, timeout=min(timeout, ELECTION_SECONDS))
    is_one_group = name != "" and name == (look.group or DEFAULT)
    if look.problem is not None and not is_one_group:
        raise look.problem
    if look.overview is None or is_one_group:
        return {name or DEFAULT: await admin.verify(timeout=timeout, namespace=name)}
    groups = [
        group for one in look.overview.namespaces if name in ("", one.name) for group in one.groups
    ]
    results: dict[str, Verification | KvorumError] = {}
    for number, group in enumerate(groups, 1):
        show(f"{_WAITING} of {group.name} ({number} of {len(groups)})")
        try:
            await admin.find_leader(timeout=min(timeout, ELECTION_SECONDS), namespace=group.name)
            results[group.name] = await admin.verify(timeout=timeout, namespace=group.name)
        except NamespaceNotFound:
            if name:  # otherwise it was dropped in the meantime, and the others still count
                raise
        except KvorumError as error:
            results[group.name] = error
    return results


def _print_groups(results: Mapping[str, Verification | KvorumError]) -> None:
    numbers = ("revision", "records")
    table = console.new_table("namespace", *numbers, "hash", "members", numbers=numbers)
    for group, found in results.items():
        if isinstance(found, KvorumError):
            table.add_row(escape(group), "", "", "", "[bold red]not verified[/]")
            continue
        counts = (str(found.revision), f"{found.record_count:,}") if found.hash else ("", "")
        members = "; ".join(
            f"[{style}]{verdict}[/]: {escape(', '.join(names))}"
            for verdict, style in STYLES.items()
            if (names := [name for name, its in found.members.items() if its == verdict])
        )
        table.add_row(escape(group), *counts, found.hash.hex()[:SHOWN_DIGITS], members)
    console.out().print(table)
    for group, found in results.items():
        if isinstance(found, KvorumError):
            console.print_error(f"{group}: {found}")
        else:
            _print_problems(found, f"{group}: ")


def _describe(found: Verification) -> dict[str, object]:
    """Return the fields for `--json`. Unknown values are None."""
    known = bool(found.hash)
    return {
        "sound": found.is_sound,
        "index": found.index,
        "revision": found.revision if known else None,
        "record_count": found.record_count if known else None,
        "hash": found.hash.hex() or None,
        "members": {name: str(verdict) for name, verdict in found.members.items()},
    }


def _print(found: Verification) -> None:
    table = console.new_table("name", "state")
    for name, verdict in found.members.items():
        table.add_row(escape(name), f"[{STYLES[verdict]}]{verdict}[/]")
    out = console.out()
    out.print(table)
    if found.hash:
        out.print(
            f"\nat index {found.index}, revision {found.revision}: {found.record_count:,} records,"
            f" hash {found.hash.hex()[:SHOWN_DIGITS]}...",
            soft_wrap=True,
        )
    _print_problems(found)


def _print_problems(found: Verification, where: str = "") -> None:
    if not found.hash and found.unfinished:
        console.print_error(
            f"{where}the timeout has ended before {', '.join(found.unfinished)} had read all data:"
            " use a longer --timeout. No member was stopped"
        )
    elif not found.hash:
        console.print_error(
            f"{where}no majority of the voters has confirmed the same data at index {found.index}:"
            " no member was stopped. The log of the leader contains the result of each member"
        )
    corrupt = [name for name, verdict in found.members.items() if verdict == "corrupt"]
    for name in corrupt:
        console.print_error(
            f"{where}{name} has different data than the majority, and stops. Add a new member with"
            " `kvorum member add HOST:PORT`, and remove this one with"
            f" `kvorum member remove {name}`"
        )
