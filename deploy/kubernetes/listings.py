"""Prints the members or the transfers of the cluster as lines for common.sh.

The scripts run this program in a pod, so the machine of the operator needs no Python.
"""

import json
import subprocess
import sys
from typing import Any

MIB = 1 << 20
BAR_CHARACTERS = 20


def kvorum(*arguments: str) -> tuple[Any, int]:
    """Return the JSON and the exit status of a command. Exits if it has printed nothing."""
    command = ["kvorum", *arguments, "--json"]
    ran = subprocess.run(command, stdout=subprocess.PIPE, check=False)  # noqa: S603 - fixed words
    if not ran.stdout:
        sys.exit(1)
    return json.loads(ran.stdout), ran.returncode


def print_members() -> None:
    listing, status = kvorum("member", "list")
    if status or listing["leader"] is None:
        sys.exit(1)
    for member in listing["members"]:
        print(member["address"], member["kind"], member["name"], member["role"] or "")


def print_transfers(wanted: str) -> None:
    status, _ = kvorum("status")  # It also fails if one node does not answer.
    for transfer in status.get("transfers", []):
        member, group = transfer["member"], transfer["namespace"]
        if wanted not in ("", member):
            continue
        if transfer["advancing"]:
            print(progress_of(transfer))
        if obstacle := transfer["obstacle"]:
            why = f"{obstacle['reason']}. {obstacle['remedy']}"
            print(f"!{member} cannot catch up in {group}: {why}")


def progress_of(transfer: dict[str, Any]) -> str:
    done, total = transfer["done_bytes"], transfer["total_bytes"]
    bar = "#" * (BAR_CHARACTERS * done // total) if total else ""
    parts = [transfer["phase"] or ""]
    if total:
        parts.append(f"{done / MIB:.0f} of {total / MIB:.0f} MiB")
    elif done:
        parts.append(f"{done / MIB:.0f} MiB")
    if transfer["remaining_seconds"] is not None:
        parts.append(f"{transfer['remaining_seconds']:.0f} s left")
    subject = f"{transfer['namespace']} to {transfer['member']}"
    return f"[{bar:{BAR_CHARACTERS}}] {subject}: {', '.join(parts)}"


if __name__ == "__main__":
    if sys.argv[1] == "members":
        print_members()
    else:
        print_transfers(sys.argv[2])
