"""A kvorum cluster in one namespace of Kubernetes, as an operator and a test control it."""

import base64
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.manifests import Object
from tests.support.deploy.sandbox import ROOT, Mount, sandbox
from tests.support.polling import WAIT_SECONDS, wait_for
from tools.chaos import netns

PROD = "deploy/kubernetes/overlays/prod"


class Cluster:
    def __init__(self, plane: ControlPlane, network: str, namespace: str) -> None:
        self.plane = plane
        self.namespace = namespace
        self.settings = plane.directory / PROD / "settings.env"
        self._network = network
        self._folder = plane.directory / "namespaces" / namespace
        self._folder.mkdir(parents=True)

    # The commands of an operator.

    def kubectl(self, arguments: str) -> str:
        return self.plane.must(f"kubectl --namespace {self.namespace} {arguments}")

    def script(self, call: str) -> str:
        """Run a script of deploy/kubernetes, such as `scale-up.sh 5`. Returns its output."""
        return self.plane.must(f"deploy/kubernetes/{call} --namespace {self.namespace}")

    def refusal(self, call: str, *, timeout_seconds: int = WAIT_SECONDS) -> str:
        """Run a script that must fail without a change of the StatefulSet. Returns its errors."""
        before = self.get("statefulsets/kvorum")["spec"]
        ran = self.plane.run(
            f"TIMEOUT_SECONDS={timeout_seconds} deploy/kubernetes/{call} -n {self.namespace}"
        )
        assert ran.returncode == 1, ran.stdout + ran.stderr
        assert self.get("statefulsets/kvorum")["spec"] == before
        return ran.stderr

    @contextmanager
    def changed_settings(self, change: Callable[[str], str]) -> Iterator[None]:
        """Edit the settings during the block."""
        before = self.settings.read_text()
        self.settings.write_text(change(before))
        try:
            yield
        finally:
            self.settings.write_text(before)

    # Observations.

    def get(self, name: str) -> Object:
        """An object such as `secrets/kvorum-admin`, or a list such as `pods`."""
        group = "apis/apps" if name.startswith(("statefulsets", "deployments")) else "api"
        return self.plane.get(f"/{group}/v1/namespaces/{self.namespace}/{name}")

    def pods(self) -> dict[int, Object]:
        """The pods of the nodes, by ordinal."""
        found = self.get("pods?labelSelector=app.kubernetes.io/component=node")["items"]
        return {int(pod["metadata"]["name"].removeprefix("kvorum-")): pod for pod in found}

    def container(self, ordinal: int) -> Object:
        """The status of the container of a node. Empty if there is none yet."""
        [status] = self.pods().get(ordinal, {}).get("status", {}).get("containerStatuses", [{}])
        return dict(status)

    def ready(self) -> list[int]:
        return [
            ordinal
            for ordinal, pod in self.pods().items()
            for condition in pod["status"].get("conditions", ())
            if (condition["type"], condition["status"]) == ("Ready", "True")
            and "deletionTimestamp" not in pod["metadata"]
        ]

    def voters(self) -> dict[int, str]:
        """Wait for a leader. Returns the names of the voters by the ordinals of their pods."""
        return dict(wait_for(self.voters_now))

    def voters_now(self) -> dict[int, str]:
        """Like `voters`, but empty without a leader."""
        command = "exec statefulset/kvorum -- kvorum member list --json"
        ran = self.plane.run(f"kubectl --namespace {self.namespace} {command}")
        listed = json.loads(ran.stdout or "{}")
        return {
            int(re.findall(r"\d+", member["address"])[0]): member["name"]
            for member in (listed["members"] if listed.get("leader") else ())
            if member["kind"] == "voter"
        }

    def placement(self) -> list[list[tuple[str, str]]]:
        """The hosts and zones of the replicas of each group of `cache`. Empty during moves."""
        listed = json.loads(self.kubectl("exec kvorum-0 -- kvorum namespace show cache --json"))
        places = {node["name"]: (node["host"], node["zone"]) for node in listed["nodes"]}
        groups = [group["replicas"] for group in listed["groups"]]
        if any([one["state"] for one in replicas] != ["active"] * 3 for replicas in groups):
            return []
        return [[places[one["node"]] for one in replicas] for replicas in groups]

    def until_complete(self) -> dict[int, str]:
        """Wait until three pods are ready, and are the voters. Returns their names."""
        wait_for(lambda: self.ready() == [0, 1, 2])
        return wait_for(lambda: sorted(voters := self.voters_now()) == [0, 1, 2] and voters)

    def until_crashing(self, ordinal: int) -> int:
        """Wait until the container has ended by itself twice in a row. Returns its exit status."""
        wait_for(lambda: "waiting" in self.container(ordinal).get("state", {}))
        return self.exit_status(ordinal)

    def exit_status(self, ordinal: int) -> int:
        """The status with which the container has last ended."""
        return int(self.container(ordinal)["lastState"]["terminated"]["exitCode"])

    def log(self, ordinal: int) -> str:
        """The output of all pods that had this ordinal."""
        return (self._folder / f"kvorum-{ordinal}.log").read_text()

    def volume(self, claim: str) -> Path:
        path: Path = self._folder / self.get(f"persistentvolumeclaims/{claim}")["metadata"]["uid"]
        path.mkdir(exist_ok=True)
        return path

    # Failures.

    def kill(self, *ordinals: int) -> None:
        """Kill the containers, and wait until Kubernetes has noticed that."""
        pids = {ordinal: self.container(ordinal)["containerID"] for ordinal in ordinals}
        for pid in pids.values():
            os.kill(int(pid), signal.SIGKILL)
        wait_for(lambda: all(self.container(key).get("containerID") != pids[key] for key in pids))

    @contextmanager
    def down(self, ordinal: int) -> Iterator[None]:
        """The container does not run during the block, unless its pod is replaced."""
        held = self._folder / f"kvorum-{ordinal}.held"
        wait_for(lambda: self.container(ordinal).get("containerID"))
        held.touch()
        self.kill(ordinal)
        try:
            yield
        finally:
            held.unlink(missing_ok=True)

    def disconnect(self, ordinal: int) -> None:
        """Remove the pod from the network, without closing its connections."""
        network = f"{self._network}-{self.pods()[ordinal]['metadata']['uid']}"
        netns.run(("ip", "-n", network, "link", "set", netns.INTERFACE, "down"))

    @contextmanager
    def clients(self) -> Iterator[None]:
        """Run clients.py during the block. It fails if a call has failed or a write is lost."""
        token = base64.b64decode(self.get("secrets/kvorum-admin")["data"]["token"]).decode()
        mounts = [Mount(self.plane.directory / "certs", "/certs", read_only=True)]
        prefix = sandbox(
            self._folder / "clients", f"{self._network}-hub", self._folder / "hosts", mounts
        )
        with subprocess.Popen(
            [*prefix, sys.executable, "-m", "tests.kubernetes.clients"],
            env={
                "PATH": os.environ["PATH"],
                "PYTHONPATH": str(ROOT),
                "KVORUM_TLS_CA": "/certs/ca.crt",
                "KVORUM_TOKEN": token,
            },
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline() == b"started\n"
                yield
                self.until_complete()
                process.communicate()
            finally:
                process.kill()
        assert process.returncode == 0
