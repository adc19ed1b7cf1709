"""The streams of the model (store.py)."""

import json
from bisect import bisect_left
from typing import TYPE_CHECKING, Any

from kvorumpb.v1.command_pb2 import AppendOperation, OperationError, OperationResult
from tools.model.cells import Cell, Cells, Failed

if TYPE_CHECKING:
    from tools.model.run import Run


def entry_key(prefix: bytes, number: int) -> bytes:
    return prefix + str(number).zfill(19).encode()


def _state_of(cell: Cell | None) -> dict[str, Any] | None:
    is_state = cell is not None and cell.value.startswith(b'{"first":')
    return json.loads(cell.value) if cell and is_state else None


def remains(key: bytes, stored: Cells, live: Cells) -> tuple[int, list[bytes]]:
    """What is left of an expired stream: the number of entries, and the keys to delete in order."""
    if not key.endswith(b"state") or (state := _state_of(stored.get(key))) is None:
        return 0, []
    prefix, numbers = key[:-5], range(state["first"], state["last"] + 1)
    swept = bisect_left([entry_key(prefix, number) in live for number in numbers], True)
    middle = entry_key(prefix, numbers.start + swept)
    entries = sorted((one < middle, one) for one in live if one.startswith(prefix + b"0"))
    owner = [one for one in live if one == prefix + b"owner"]
    return len(numbers) - swept, owner + [one for _, one in entries]


def streams_last(
    due: list[tuple[bool, bytes]], stored: Cells, most: int
) -> list[tuple[bool, bytes]]:
    """Sort the keys that are due: the states of streams follow the others, the shortest first."""
    lengths = {
        position: state["last"] - state["first"] + 1
        for position, (is_limit, key) in enumerate(due)
        if not is_limit and key.endswith(b"state") and (state := _state_of(stored[key]))
    }
    seen = range(sorted(lengths)[most] + 1 if len(lengths) > most else len(due))
    return [due[position] for position in sorted(seen, key=lambda one: lengths.get(one, -1))]


def append(run: Run, request: AppendOperation, result: OperationResult) -> None:
    prefix, key, bounds = request.prefix, request.prefix + b"state", run.model.bounds
    live = run.model.live(run.cells)
    state = _state_of(current := live.get(key))
    if current is None:
        count, left = remains(key, run.cells, live)
        if count > bounds.range_records or not all(run.remove_in_range(one) for one in left):
            raise Failed(OperationError.RANGE_TOO_LARGE)
        state = {"first": 1, "last": 0, "status": "open"}
    elif state is None:
        raise Failed(OperationError.NOT_A_STREAM)
    elif state["status"] != "open" and (
        state["status"] == "ended" or prefix + b"owner" not in live
    ):
        raise Failed(OperationError.STREAM_ENDED)
    if request.status == AppendOperation.ENDED and state["status"] != "writing":
        raise Failed(OperationError.NOT_A_STREAM)
    is_of_writer = not state["last"] or (current is not None and current.metadata == b"writer")
    marks = run.command.marks_writers and request.status == AppendOperation.WRITING
    for value in request.values:
        state["last"] += 1
        name = entry_key(prefix, state["last"])
        run.write(name, run.model.live(run.cells).get(name), Cell(value, 0, 0, 0, 0, 0, b"", ()))
    most = len(request.values) + bounds.extra_trimmed_entries
    while most and 0 < request.max_length <= state["last"] - state["first"]:
        name = entry_key(prefix, state["first"])
        cell = run.model.live(run.cells).get(name)
        if cell and (cell.revision > run.model.revision or not run.remove_in_range(name)):
            break
        state["first"], most = state["first"] + 1, most - 1
    state["status"] = (state["status"], "writing", "ended")[request.status]
    kept = current.expire_time_ms if current and not run.command.appends_set_expiry else 0
    expires = run.after(request.ttl_ms) or kept
    value = json.dumps(state, separators=(",", ":")).encode()
    metadata = b"writer" if marks and is_of_writer else b""
    run.write(key, current, Cell(value, 0, 0, 0, expires, 0, metadata, ()))
    run.has_appended = True
    result.append.SetInParent()
    result.append.last = state["last"]
