"""Refuses an installation, upgrade or rollback that would harm the cluster: `PEERS READY REPLICAS`.

It runs with the new image and the new settings, before Helm changes anything. Kubernetes replaces
the pods from the last to the first, even if an earlier pod is down. So only the last members may
be down, as after a failed upgrade. A cluster without a majority may need the change as a repair.
The name READY has the addresses of the ready nodes. Only without it may the members remain unknown.
A node that is not ready counts as down, because it may still be receiving its replicas.

The variables NEW_* describe the change, and CURRENT_* the release before it. The latter are missing
before the installation.
"""

# ruff: noqa: S603 - the arguments come from the chart

import json
import os
import socket
import subprocess
import sys
import time
from typing import Any, NoReturn

WAIT_SECONDS = 90
"""How long to wait for a member that may only be restarting."""
PAUSE_SECONDS = 5


def refuse(reason: str) -> NoReturn:
    sys.exit(
        f"Nothing is changed: {reason}\n"
        "If this was a rollback, `helm history` now shows pending-rollback, which blocks upgrades."
        " To end that state, roll back to the last revision that was not refused."
    )


def check_settings(peers: str) -> None:
    # The certificates may not exist yet. The nodes themselves always have them.
    settings = {name: value for name, value in os.environ.items() if "KVORUM_TLS" not in name}
    settings["KVORUM_INSECURE"] = "on"
    node = ["kvorum", "node", f"--join={peers}:7100", f"--advertise={peers}:7100"]
    if subprocess.call([*node, "--check-config"], env=settings) != 0:
        refuse("correct the value `settings`.")


def read_cluster() -> dict[str, Any]:
    """Return the ID and the members of the cluster, or nothing if no node answers."""
    command = ["kvorum", "member", "list", "--json"]
    ran = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    return dict(json.loads(ran.stdout or "{}"))


def check_restore(file: str, current_file: str) -> None:
    """Refuse a new value `restore` that the nodes would ignore.

    The ID of a restored cluster has a dot. It may roll back to the revision that has restored it.
    """
    if file in ("", current_file):
        return
    if (cluster := read_cluster()) and "." not in cluster["cluster_id"]:
        refuse(f"{file} cannot be restored while a cluster exists.\n{os.environ['RESTORE_HELP']}")


def read_members() -> dict[str, bool]:
    """Return for the pod of each member whether it is a voter that answers."""
    return {
        member["address"].partition(".")[0]: bool(member["role"]) and member["kind"] == "voter"
        for member in read_cluster().get("members", ())
    }


def resolves(name: str) -> set[str | int]:
    """Return the IP addresses of the name."""
    try:
        return {address[0] for *_, address in socket.getaddrinfo(name, None)}
    except OSError:
        return set()


def unready_pods(pods: list[str], ready: str, peers: str) -> list[str]:
    """Return the pods that READY lacks, or nothing if this name has no address."""
    addresses = resolves(ready) if peers else None
    return [pod for pod in pods if addresses and not addresses & resolves(f"{pod}.{peers}")]


def no_node_is_ready(ready: str) -> bool:
    """A missing name and a broken DNS can give the same error, so try a name that always exists."""
    return bool(resolves("kubernetes.default.svc")) and not resolves(ready)


def ordinal(pod: str) -> int:
    return int(pod.rpartition("-")[2])


def check_members(ready: str, replicas: int, *, restarts: bool, peers: str = "") -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        answers = read_members()
        pods = sorted(answers, key=ordinal)
        if stopped := [pod for pod in pods if ordinal(pod) >= replicas]:
            refuse(
                f"replicas={replicas} would stop members: {', '.join(stopped)}."
                f" First run `deploy/kubernetes/scale-down.sh {replicas} --release NAME`."
            )
        voting = [pod for pod in pods if answers[pod]]
        unready = unready_pods(voting, ready, peers)
        working = [pod for pod in voting if pod not in unready]
        if not pods:
            if no_node_is_ready(ready):
                return
            danger = "the members are unknown: check DNS, network policies and the values `tls`"
        elif not restarts or working == pods[: len(working)] or 2 * len(voting) <= len(pods):
            return
        else:
            down = ", ".join(pod for pod in pods if not answers[pod])
            cause = f"{down} cannot vote" if down else f"{', '.join(unready)} is not ready yet"
            danger = f"{cause}, so a restart of {working[-1]} could cost the majority"
        if time.monotonic() >= deadline:
            refuse(f"{danger}. To accept an interruption, use --no-hooks.")
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    check_settings(sys.argv[1])
    restore = os.environ["NEW_RESTORE"]
    check_restore(restore, os.environ.get("CURRENT_RESTORE", restore))
    restarts = os.environ["NEW_CHECKSUM"] != os.environ.get("CURRENT_CHECKSUM")
    check_members(sys.argv[2], int(sys.argv[3]), restarts=restarts, peers=sys.argv[1])
