"""`kvorum flag`: shows, switches and explains feature flags.

Rule of this module: a command changes only the fields that it names, and only `set --create`
creates a flag. flag_store.py reads and changes the flags, and flag_view.py prints them.
"""

from collections.abc import Iterable
from typing import Annotated, Any, Final

import typer

from kvorum import KV, limits
from kvorum._programs.cli.patterns import flag_store, flag_view
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.completion import from_store
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.partitions import ForeignOption
from kvorum.patterns.flags import text

DEFAULT_PREFIX: Final = "flag"

app = typer.Typer(help="Show, switch and explain feature flags.", no_args_is_help=True)


async def _names(kv: KV, ctx: typer.Context, _: str) -> Iterable[str]:
    flags = await flag_store.read_all(kv, ctx.params.get("prefix") or DEFAULT_PREFIX)
    return dict.fromkeys(listed.name for listed in flags)


NameArgument = Annotated[
    str,
    typer.Argument(metavar="NAME", help="The name of the flag.", autocompletion=from_store(_names)),
]
PrefixOption = Annotated[
    str, typer.Option(metavar="NAME", help="The name that the program passes to FeatureFlags.")
]


def _repeated(option: str, metavar: str, purpose: str) -> Any:
    return typer.Option(option, metavar=metavar, help=f"{purpose} Can be repeated.")


@app.command("list")
def list_(
    *,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show all flags, and who gets them."""
    flags = flag_store.Flags(target, namespace, timeout, prefix).read_all()
    flag_view.print_list(flags, as_json=as_json)


@app.command()
def show(
    name: NameArgument,
    *,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show all rules of a flag."""
    flag = flag_store.Flags(target, namespace, timeout, prefix).get(name)
    flag_view.print_flag(flag, as_json=as_json)


@app.command()
def on(
    name: NameArgument,
    *,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Switch a flag on, with the percentage and the users that it had before.

    To give the flag to everyone, also run `kvorum flag set NAME --percentage 100`.
    """
    flags = flag_store.Flags(target, namespace, timeout, prefix)
    flag = flags.edit(name, lambda old: old.replace(enabled=True))
    flag_view.print_result(flag, as_json=as_json)


@app.command()
def off(
    name: NameArgument,
    *,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Switch a flag off for all users. Its rules are kept for `kvorum flag on`."""
    flag = flag_store.Flags(target, namespace, timeout, prefix).edit(
        name, lambda old: old.replace(enabled=False)
    )
    flag_view.print_result(flag, as_json=as_json)


@app.command("set")
def set_(
    name: NameArgument,
    *,
    percentage: Annotated[
        str | None,
        typer.Option("--percentage", "-p", metavar="N", help="The share of users: 25, 0.5%."),
    ] = None,
    add_users: Annotated[
        list[str] | None, _repeated("--add-user", "ID,...", "Give the flag to these users.")
    ] = None,
    remove_users: Annotated[
        list[str] | None, _repeated("--remove-user", "ID,...", "Remove users from the list.")
    ] = None,
    variants: Annotated[
        list[str] | None, _repeated("--variant", "NAME=VALUE", "Add or change a variant.")
    ] = None,
    remove_variants: Annotated[
        list[str] | None, _repeated("--remove-variant", "NAME", "Remove a variant.")
    ] = None,
    weights: Annotated[
        list[str] | None, _repeated("--weight", "NAME=N", "The weight of a variant.")
    ] = None,
    description: Annotated[str | None, typer.Option(help="What the flag is for.")] = None,
    create: Annotated[bool, typer.Option("--create", help="Create a missing flag.")] = False,
    foreign: ForeignOption = False,
    if_revision: Annotated[
        int | None,
        typer.Option(metavar="REVISION", min=0, help="Write only if the flag has this revision."),
    ] = None,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Change the percentage, the users or the variants of a flag.

    All other rules are kept, also those that another client changes at the same time. A flag that
    is switched off stays off. The value of a variant is JSON or text, as for `kvorum put`. Either
    all variants have a weight, or all have the same share. A percentage such as 0.25 is ambiguous
    and is refused: write 25% or 0.25%.
    """
    change = flag_store.Change(
        percentage=None if percentage is None else text.parse_percentage(percentage),
        add_users=flag_store.parse_users(add_users, "--add-user"),
        remove_users=flag_store.parse_users(remove_users, "--remove-user"),
        variants=text.parse_pairs(variants or (), "the variant", text.parse_value),
        remove_variants=frozenset(remove_variants or ()),
        weights=text.parse_pairs(weights or (), "the weight", text.parse_weight),
        description=description,
        revision=if_revision,
    )
    if change.is_empty and not create:
        raise typer.BadParameter("give a change, such as --percentage 25 or --add-user alice")
    flag = flag_store.Flags(target, namespace, timeout, prefix, foreign).edit(
        name, change.apply, create=create
    )
    flag_view.print_result(flag, as_json=as_json)


@app.command()
def delete(
    name: NameArgument,
    *,
    if_revision: Annotated[
        int | None,
        typer.Option(metavar="REVISION", min=1, help="Delete only if the flag has this revision."),
    ] = None,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Delete a flag with its rules, also an invalid one.

    Programs that check the flag without a default then get an error. To keep the rules, use
    `kvorum flag off`.
    """
    flag_store.Flags(target, namespace, timeout, prefix).delete(name, if_revision)
    if as_json:
        print_json({"name": name, "deleted": True})
    else:
        console.out().print(console.line(f"deleted the flag {name}"), soft_wrap=True)


@app.command()
def explain(
    name: NameArgument,
    user: Annotated[
        str, typer.Argument(metavar="USER", help="The user id. Default: an unknown user.")
    ] = "",
    *,
    attributes: Annotated[
        list[str] | None, _repeated("--attribute", "NAME=VALUE", "An attribute of the user.")
    ] = None,
    prefix: PrefixOption = DEFAULT_PREFIX,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show whether a user gets a flag, and why."""
    context = text.parse_context(user, attributes or ())
    flag = flag_store.Flags(target, namespace, timeout, prefix).get(name)
    flag_view.print_explanation(flag, context, as_json=as_json)
