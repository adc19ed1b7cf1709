"""Keeps the declaration of the release applied: `FILE CHECKSUM REVISION [OPTION...]`.

It runs `kvorum apply` at its start, when a token changes, and when the cluster has been replaced,
because a backup can contain revoked tokens. The cluster records what each revision has applied, so
neither a restart nor a repeated attempt undoes what an operator has changed since then.

Each declaration gets a new pod, and the kubelet updates the files of a pod with a delay. A pod
therefore waits while its file has another checksum.
"""

# ruff: noqa: S603, S607 - the arguments come from the chart, and the command from the image

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

APPLIED = Path("/dev/shm/applied")  # noqa: S108 - no other pod sees it
"""The pod is ready while this file exists. KvorumDeclarationNotApplied depends on that."""
FILES_SECONDS = 1
CLUSTER_SECONDS = 60
RETRY_SECONDS = 10
GRACE = "5m"
"""How long a token outlives its Secret, which tools such as Argo CD delete and create again.

Each attempt fails while a Secret is missing, so one of the retries ends the token.
"""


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


def reconcile(file: Path, checksum: str, revision: str, *options: str) -> None:
    """Make one attempt, and return when the next one is due."""
    APPLIED.unlink(missing_ok=True)
    files = read_files(file)
    # The values may select an older image, which ignores these variables, but would refuse options.
    variables = {
        "KVORUM_APPLY_REVISION": revision,
        "KVORUM_APPLY_REVOKE_UNUSABLE": "true",
        "KVORUM_APPLY_GRACE": GRACE,
    }
    if hashlib.sha256(files.get(file, b"")).hexdigest() != checksum:
        print("waiting: the ConfigMap has the declaration of another revision")
    elif subprocess.call(["kvorum", "apply", file, *options], env=os.environ | variables) == 0:
        APPLIED.touch()
        wait_for_change(file, files)
        return
    retry_at = time.monotonic() + RETRY_SECONDS
    while time.monotonic() < retry_at and read_files(file) == files:
        time.sleep(FILES_SECONDS)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Process 1 has no default handler.
    while True:
        reconcile(Path(sys.argv[1]), *sys.argv[2:])
