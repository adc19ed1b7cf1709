"""Applies the declaration of the release, and keeps it applied: `FILE CHECKSUM [OPTION...]`.

It runs `kvorum apply` at its start, when a token changes, and when the cluster has been replaced,
because a backup can contain revoked tokens. At other times it changes nothing, so an operator can
still drop and restore a namespace.

Each declaration gets a new pod, and the kubelet updates the files of a pod with a delay. A pod
therefore waits while its file has another checksum.
"""

# ruff: noqa: S603, S607 - the arguments come from the chart, and the command from the image

import hashlib
import json
import signal
import subprocess
import sys
import time
from pathlib import Path

APPLIED = Path("/dev/shm/applied")  # noqa: S108 - no other pod sees it
"""The pod is ready while this file exists."""
FILES_SECONDS = 1
CLUSTER_SECONDS = 60
RETRY_SECONDS = 10


def read_files(file: Path) -> dict[Path, bytes]:
    """Return the declaration and its tokens, or nothing if the kubelet has just removed a file."""
    try:
        return {path: path.read_bytes() for path in (file, *file.parent.glob("tokens/*/*/*"))}
    except FileNotFoundError:
        return {}


def read_cluster_id() -> str | None:
    ran = subprocess.run(["kvorum", "member", "list", "--json"], capture_output=True, check=False)
    return str(json.loads(ran.stdout)["cluster_id"]) if ran.returncode == 0 else None


def wait_for_change(file: Path, applied: dict[Path, bytes]) -> None:
    cluster, asked_at = read_cluster_id(), time.monotonic()
    while read_files(file) == applied:
        time.sleep(FILES_SECONDS)
        if time.monotonic() - asked_at >= CLUSTER_SECONDS:
            if read_cluster_id() not in (None, cluster):
                return
            asked_at = time.monotonic()


def reconcile(file: Path, checksum: str, *options: str) -> None:
    """Make one attempt, and return when the next one is due."""
    APPLIED.unlink(missing_ok=True)
    files = read_files(file)
    if hashlib.sha256(files.get(file, b"")).hexdigest() != checksum:
        print("waiting: the ConfigMap has the declaration of another revision")
    elif subprocess.call(["kvorum", "apply", file, *options]) == 0:
        APPLIED.touch()
        wait_for_change(file, files)
        return
    time.sleep(RETRY_SECONDS)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Process 1 has no default handler.
    while True:
        reconcile(Path(sys.argv[1]), *sys.argv[2:])
