"""Runs ledger.py in the Kubernetes namespace `shop`, in the pod that the chart's notes print."""

import re
from pathlib import Path
from typing import Final

import yaml

from tests.container.images import IMAGE, PREVIOUS_IMAGE
from tests.kubernetes.control_plane import ControlPlane
from tests.support.polling import wait_for
from tools.support.ledger import Ledger

LEDGER: Final = Path(__file__).with_name("ledger.py")


class Application:
    def __init__(self, plane: ControlPlane, notes: str) -> None:
        """Begin with the client of the last release, because nodes are upgraded first."""
        self._plane = plane
        self.start(notes, PREVIOUS_IMAGE)

    def start(self, notes: str, image: str = IMAGE) -> None:
        """Create the pod, or replace it."""
        [block] = re.findall(r"^ {4}metadata:\n(?: {4}.*\n)+", notes, re.M)
        pod = {"apiVersion": "v1", "kind": "Pod", **yaml.safe_load(block)}
        pod["metadata"]["name"] = "ledger"
        pod["spec"]["restartPolicy"] = "Never"
        pod["spec"]["containers"][0] |= {
            "image": image,
            "command": ["python", "-c", LEDGER.read_text()],
            "resources": {"requests": {"cpu": "100m"}},
        }
        self._plane.must(
            "kubectl replace --force --grace-period 1 -n shop -f -", yaml.safe_dump(pod)
        )
        wait_for(lambda: self._phase() != "Pending")
        wait_for(self.acknowledged)

    def _phase(self) -> str:
        return str(self._plane.get("/api/v1/namespaces/shop/pods/ledger")["status"]["phase"])

    def acknowledged(self) -> int:
        """The number of the last acknowledged entry. Fails if a call has ever failed."""
        log = self._plane.must("kubectl logs -n shop ledger --tail 100")
        assert self._phase() == "Running", log
        return max(map(int, re.findall(r"^(\d+) \S+ s$", log, re.M)), default=0)

    def assert_stored(self, entries: int, variables: str = "") -> None:
        """Read the first entries in the pod. The variables can select another cluster."""
        command = f"kubectl exec -n shop ledger --stdin -- env {variables} python - {entries}"
        printed = self._plane.must(command, LEDGER.read_text())
        ledger = Ledger({f"entry:{number:08}": str(number) for number in range(1, entries + 1)})
        lost = ledger.lost(dict(re.findall(r"^(entry:\d+) (.*)$", printed, re.M)))
        assert not lost, f"missing entries: {sorted(lost)}"

    def accepts(self, token: str) -> bool:
        """Whether the cluster lets the pod read with another token."""
        variables = f"--unset KVORUM_TOKEN_FILE KVORUM_TOKEN={token}"
        command = f"kubectl exec -n shop ledger -- env {variables} kvorum get entries --timeout 2m"
        ran = self._plane.run(command)
        assert ran.returncode == 0 or "token" in ran.stderr, ran.stderr
        return ran.returncode == 0

    def assert_unharmed(self) -> None:
        """The application still writes, and no acknowledged entry is missing."""
        before = self.acknowledged()
        wait_for(lambda: self.acknowledged() > before)
        self.assert_stored(self.acknowledged())
