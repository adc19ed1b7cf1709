"""Prints feature flags for terminals and `--json`."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from rich.table import Table

from kvorum._programs.cli.patterns.flag_store import Listed
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console
from kvorum._programs.json_lines import json_text
from kvorum.errors import DecodeError
from kvorum.patterns import Context, Flag
from kvorum.patterns.flags import text


def print_list(flags: Sequence[Listed], *, as_json: bool) -> None:
    if as_json:
        described = [
            _describe(one.name, one.flag)
            | {"prefix": one.prefix, "partition": one.partition or None}
            for one in flags
        ]
        print_json({"flags": described})
        return
    if not flags:
        console.hint("there are no flags: create one with `kvorum flag set NAME --create`")
        return
    table = console.new_table("flag", "switch", "rollout", "variants")
    for one in flags:
        name = console.line(f"{one.name} ({one.partition})" if one.partition else one.name)
        if isinstance(one.flag, DecodeError):
            table.add_row(name, "[red]invalid[/]", "see `kvorum flag show`")
        else:
            audience, variants = text.audience(one.flag), ", ".join(sorted(one.flag.variants))
            table.add_row(name, _switch(one.flag), console.line(audience), console.line(variants))
    console.out().print(table)


def print_flag(flag: Flag, *, as_json: bool) -> None:
    if as_json:
        print_json(_describe(flag.name, flag))
    else:
        console.out().print(_details(flag))


def print_explanation(flag: Flag, context: Context, *, as_json: bool) -> None:
    decision, reasons = flag.evaluate(context), text.reasons(flag, context)
    if as_json:
        facts = {"name": flag.name, "user": context.user_id, **asdict(decision)}
        print_json({**facts, "explanation": reasons, "revision": flag.revision})
        return
    who = text.show_users([str(context.user_id)]) if context.user_id else "an unknown user"
    result = f"{flag.name} is {'on' if decision.enabled else 'off'} for {who}"
    if decision.enabled and flag.variants:
        result += f", with the variant {decision.variant}: {text.show_value(decision.value)}"
    console.out().print(console.line(result), style="bold", soft_wrap=True)
    for reason in reasons:
        console.out().print(console.line(f"  {reason}"), soft_wrap=True)


def print_result(flag: Flag, *, as_json: bool) -> None:
    if as_json:
        print_json(_describe(flag.name, flag))
        return
    audience = text.audience(flag)
    state = f"for {audience}" if flag.enabled else f"(rollout when it is on: {audience})"
    console.out().print(
        console.line(flag.name), "is", _switch(flag), console.line(state), soft_wrap=True
    )
    if flag.variants:
        shares = ", ".join(f"{name} {share}" for name, share in text.shares(flag).items())
        console.out().print(console.line(f"variants: {shares}"), soft_wrap=True)
    if flag.enabled and not (flag.percentage or flag.users or flag.where):
        console.hint("to give it to users, run `kvorum flag set` with --percentage or --add-user")


def _details(flag: Flag) -> Table:
    table = console.new_table("field", "value")
    table.show_header = False
    table.columns[0].style, table.columns[0].vertical = "bold", "top"
    table.add_row("flag", console.line(flag.name))
    table.add_row("switch", _switch(flag))
    rows = [
        ("description", flag.description),
        ("percentage", text.show_percentage(flag.percentage)),
        ("users", text.show_users(flag.users)),
        ("where", text.show_where(flag.where)),
        *(
            ("variant", f"{name} = {text.show_value(flag.variants[name])}  ({share})")
            for name, share in text.shares(flag).items()
        ),
        ("weights", ", ".join(f"{name}={flag.weights[name]}" for name in sorted(flag.weights))),
        ("salt", "" if flag.salt == flag.name else text.show_value(flag.salt)),
        ("revision", str(flag.revision)),
    ]
    for field, value in rows:
        if value:
            table.add_row(field, console.line(value))
    return table


def _describe(name: str, flag: Flag | DecodeError) -> dict[str, Any]:
    if isinstance(flag, DecodeError):
        return {"name": name, "error": str(flag)}
    try:
        described = {**asdict(flag), "users": sorted(flag.users)}
        json_text.dumps(described)
    except (ValueError, RecursionError) as error:  # Another program can have written NaN.
        return {"name": name, "error": f"the flag cannot be shown as JSON: {error}"}
    return described


def _switch(flag: Flag) -> str:
    return "[green]on[/]" if flag.enabled else "[yellow]off[/]"
