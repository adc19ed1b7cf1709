"""A release of the Helm chart in the Kubernetes namespace `kvorum`, as an operator controls it."""

import json
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.manifests import Object
from tests.support.polling import wait_for

CHART: Final = "deploy/helm/kvorum"
WAIT: Final = "--wait --timeout 15m"


@dataclass(frozen=True)
class Release:
    plane: ControlPlane
    name: str

    def upgrade(self, options: str = "") -> str:
        return self.plane.must(f"helm upgrade {self.name} {CHART} --reuse-values {options}")

    def until_applied(self) -> None:
        self.plane.must(f"kubectl rollout status deployment/{self.name}-apply --timeout 5m")

    def until_mistake(self, place: str) -> None:
        """Wait until a run has failed for this entry, and the condition of the alert is true."""
        apply = f"deployment/{self.name}-apply"
        wait_for(lambda: f"except for {place}" in self.plane.run(f"kubectl logs {apply}").stdout)
        available = f"kubectl get {apply} --output jsonpath={{.status.availableReplicas}}"
        wait_for(lambda: not self.plane.must(available))

    def new_token(self, secret: str) -> str:
        """Create or overwrite a Secret, and return its token."""
        token = secrets.token_hex(32)
        self.plane.must(f"""kubectl create secret generic {secret} --from-literal token={token} \
            --dry-run=client --output yaml | kubectl apply -f -""")
        return token

    @contextmanager
    def without_first_node(self) -> Iterator[None]:
        self.plane.must(f"kubectl set image pod/{self.name}-0 kvorum=localhost/missing")
        try:
            wait_for(lambda: "running" not in self.container(0)["state"])
            yield
        finally:
            self.plane.must(f"kubectl delete pod {self.name}-0")
            self.until_complete()

    def execute(self, command: str, ordinal: int = 0) -> str:
        return self.plane.must(f"kubectl exec {self.name}-{ordinal} -c kvorum -- {command}")

    def get(self, name: str) -> Object:
        """An object such as `pods/kvorum-0`, or a list such as `secrets`."""
        return self.plane.get(f"/api/v1/namespaces/kvorum/{name}")

    def pods(self) -> dict[int, Object]:
        """The pods of the nodes, by ordinal."""
        labels = f"app.kubernetes.io/component=node,app.kubernetes.io/instance={self.name}"
        found = self.get(f"pods?labelSelector={labels}")["items"]
        return {_ordinal(pod["metadata"]["name"]): pod for pod in found}

    def uids(self) -> list[str]:
        """The IDs of the pods. A pod that replaces another one has a new ID."""
        return [pod["metadata"]["uid"] for pod in self.pods().values()]

    def container(self, ordinal: int) -> Object:
        """The status of the container of a node. Empty if there is none yet."""
        [status] = self.pods().get(ordinal, {}).get("status", {}).get("containerStatuses", [{}])
        return dict(status)

    def running_uids(self) -> dict[int, str]:
        """The IDs of the pods that are not being deleted, by ordinal."""
        found = {ordinal: pod["metadata"] for ordinal, pod in self.pods().items()}
        return {at: one["uid"] for at, one in found.items() if "deletionTimestamp" not in one}

    def replicas(self, namespace: str, ordinal: int) -> dict[str, str]:
        """Ask a pod for the state of each replica of a namespace, by the name of its node.

        The result is empty if a new node has answered, which does not know the namespace yet.
        """
        listed = json.loads(self.execute("kvorum namespace list --json --timeout 2m", ordinal))
        groups = [one["groups"][0] for one in listed["namespaces"] if one["name"] == namespace]
        return {one["node"]: one["state"] for group in groups for one in group["replicas"]}

    def evict(self, ordinal: int) -> bool:
        """Evict a pod as `kubectl drain` does. Returns False if the disruption budget refuses."""
        pod = f"{self.name}-{ordinal}"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        command = f"kubectl create --raw /api/v1/namespaces/kvorum/pods/{pod}/eviction -f -"
        ran = self.plane.run(command, json.dumps(eviction))
        assert ran.returncode == 0 or "disruption budget" in ran.stderr, ran.stderr
        return ran.returncode == 0

    def until_complete(self, size: int = 3) -> dict[int, str]:
        """Wait until all pods are ready, and are the voters. Returns their names by ordinal."""
        wait_for(lambda: len(self.pods()) == size)
        for ordinal in range(size):
            wait_for(partial(self._is_ready, ordinal))
        return dict(wait_for(lambda: sorted(found := self._voters()) == [*range(size)] and found))

    def _is_ready(self, ordinal: int) -> bool:
        is_ending = "deletionTimestamp" in self.pods().get(ordinal, {}).get("metadata", {})
        return not is_ending and bool(self.container(ordinal).get("ready"))

    def _voters(self) -> dict[int, str]:
        """Empty if there is no leader."""
        ran = self.plane.run(f"kubectl exec {self.name}-0 -- kvorum member list --json")
        listed = json.loads(ran.stdout or "{}")
        return {
            _ordinal(member["address"]): member["name"]
            for member in (listed["members"] if listed.get("leader") else ())
            if member["kind"] == "voter"
        }


def _ordinal(pod_or_address: str) -> int:
    return int(pod_or_address.partition(".")[0].rpartition("-")[2])
