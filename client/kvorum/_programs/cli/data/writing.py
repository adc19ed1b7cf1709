"""`kvorum put | add`."""

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvorum import keys, limits
from kvorum._programs.cli_base import console, infer_value
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import (
    JsonOption,
    KeyArgument,
    TargetOption,
    TimeoutOption,
)
from kvorum._programs.cli_base.partitions import ForeignOption, require_own_partition
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.errors import Conflict, InvalidArgument, PermissionDenied

if TYPE_CHECKING:
    from kvorum import KV, Sum

TtlOption = Annotated[
    float | None,
    typer.Option(
        "--ttl",
        parser=seconds(),
        metavar=METAVAR,
        help="When the key expires: 90, 5m, 7d.",
    ),
]


def put(
    key: KeyArgument,
    value: Annotated[str, typer.Argument(help="The value. `-` reads stdin.")],
    *,
    as_text: infer_value.TextOption = False,
    as_bytes: infer_value.BytesOption = False,
    ttl: TtlOption = None,
    if_revision: Annotated[
        int | None,
        typer.Option(
            metavar="REVISION", help="Write only if the key has this revision (compare-and-swap)."
        ),
    ] = None,
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Write only if the key is missing.")
    ] = False,
    foreign: ForeignOption = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Write a value to a key, and print the new revision.

    JSON values are stored as JSON: 5, true, `{"name": "ann"}`. Any other text is stored as a JSON
    string. This includes numbers that programs would write back differently, such as 3.10, 007 and
    1e5. Numbers inside objects and arrays keep their spelling.

    A record of a collection gets its index entries. If only a program can compute one of them,
    nothing is written.

    Without --ttl, the key never expires, even if it had a TTL before. The exit status is 1 if a
    condition is not met.
    """
    if if_absent and if_revision is not None:
        raise typer.BadParameter("give --if-revision or --if-absent, not both")
    data = infer_value.read_argument(value, key, as_text=as_text, as_bytes=as_bytes)
    exists = False if if_absent else None

    async def write(kv: KV) -> int:
        if not foreign:
            await require_own_partition(kv, key)
        return await _put(kv, key, data, ttl, revision=if_revision, exists=exists)

    revision = with_store(target, namespace, timeout, write, create=True)
    if as_json:
        console.write(json_text.dump_line({"revision": revision}))
    else:
        console.out().print(f"revision {revision}")


async def _put(kv: KV, key: str, data: bytes, ttl: float | None, **conditions: Any) -> int:
    """Most keys belong to no collection, and importing that pattern takes longer than a put."""
    name, _, rest = key.partition(keys.SEPARATOR)
    if not rest:
        return await kv.put(key, data, ttl=ttl, type="bytes", **conditions)
    with suppress(Conflict, InvalidArgument, PermissionDenied):  # `Catalogs` finds the cause.
        atomic = kv.atomic().check(keys.build("collection", name), exists=False)
        if any(value is not None for value in conditions.values()):
            atomic.check(key, **conditions)
        return (await atomic.put(key, data, ttl=ttl, type="bytes").commit()).revision
    from kvorum.patterns.collection import Catalogs  # noqa: PLC0415 - see above

    return await Catalogs(kv).put(key, data, ttl=ttl, **conditions)


def add(
    key: KeyArgument,
    amount: Annotated[int, typer.Argument(help="The number to add. It can be negative.")] = 1,
    *,
    low: Annotated[int | None, typer.Option("--min", help="The minimum of the sum.")] = None,
    high: Annotated[int | None, typer.Option("--max", help="The maximum of the sum.")] = None,
    saturate: Annotated[
        bool,
        typer.Option(
            "--saturate", help="Limit the sum to the minimum or maximum instead of failing."
        ),
    ] = False,
    ttl: TtlOption = None,
    foreign: ForeignOption = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Add a number to the integer value of a key, and print the sum.

    A missing key counts as 0. --ttl applies only if the key did not exist.
    """

    async def write(kv: KV) -> Sum:
        if not foreign:
            await require_own_partition(kv, key)
        return await kv.add(key, amount, min=low, max=high, saturate=saturate, ttl=ttl)

    total = with_store(target, namespace, timeout, write, create=True)
    if as_json:
        console.write(json_text.dump_line({"value": total, "applied": total.applied}))
    else:
        print(total)
