"""Replaces the scheduler and the kubelet, which need a container runtime.

    python -m tests.kubernetes.kubelet DIRECTORY NETWORK

This program watches the API server of the control plane in DIRECTORY. It runs each pod in a sandbox
with a new IP address, reports its status, and serves `kubectl exec`. A pod runs on the machine with
its ordinal. Each Kubernetes namespace has a folder in DIRECTORY/namespaces:

    hosts         the names of the Services, from their EndpointSlices, instead of DNS
    UID/          the volume of the claim with this UID
    POD.log       the output of all pods with this name
    POD.held      created by a test: the container of the pod does not start while this file exists
"""

import base64
import http.client
import itertools
import json
import os
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs, urlsplit

import httpx
import yaml
from websockets.sync.server import ServerConnection, serve

from tests.kubernetes.control_plane import machines
from tests.support.deploy.manifests import Object, find
from tests.support.deploy.pods import quantity, started
from tests.support.deploy.sandbox import PATH, Mount, sandbox, write_hosts
from tools.chaos import netns

PORT: Final = 10250
INTERVAL_SECONDS: Final = 0.3
"""Replaces the periods of probes, the preStop sleep and the pause before a restart."""
READY_SECONDS: Final = 1.0
"""A pod that is ready is probed at this interval."""
BACK_OFF_SECONDS: Final = 30.0
"""The pause before a restart if the container has ended by itself twice in a row."""

STDIN, STDOUT, STDERR, STATUS, CLOSE = (bytes([channel]) for channel in (0, 1, 2, 3, 255))
"""The first byte of each message of `kubectl exec`."""


class Kubelet:
    def __init__(self, directory: Path, network: str) -> None:
        config = yaml.safe_load((directory / "kubeconfig").read_text())
        self.directory = directory
        self.network = network
        self.api = httpx.Client(
            base_url=config["clusters"][0]["cluster"]["server"],
            headers={"Authorization": f"Bearer {config['users'][0]['user']['token']}"},
            verify=ssl.create_default_context(cafile=directory / "apiserver.crt"),
            timeout=None,
        )
        self._pods: dict[tuple[str, str], Pod] = {}

    def run(self) -> None:
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": PORT}},
        }
        for machine in machines(status):
            self.api.post("/api/v1/nodes", json=machine).raise_for_status()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.directory / "apiserver.crt", self.directory / "apiserver.key")
        with serve(
            self._exec, "127.0.0.1", PORT, ssl=tls, subprotocols=["v5.channel.k8s.io"]
        ) as server:
            threading.Thread(target=self._watch_pods).start()
            threading.Thread(target=self._watch_services).start()
            server.serve_forever()

    def folder(self, namespace: str) -> Path:
        folder = self.directory / "namespaces" / namespace
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "hosts").touch()
        return folder

    def _watch(self, path: str) -> Iterator[tuple[bool, Object]]:
        """Yields each new version of an object, and whether the object still exists."""
        # By default, the API server ends a watch after half an hour.
        url = f"{path}?watch=true&resourceVersion=0&timeoutSeconds=86400"
        with self.api.stream("GET", url) as response:
            for event in map(json.loads, response.iter_lines()):
                assert event["type"] != "ERROR", event
                yield event["type"] != "DELETED", event["object"]

    def _watch_pods(self) -> None:
        numbers = itertools.count(1)
        for exists, manifest in self._watch("/api/v1/pods"):
            metadata = manifest["metadata"]
            key = metadata["namespace"], metadata["name"]
            if not exists:  # also after `kubectl delete --force`, which does not wait
                self._pods.pop(key).remove()
            elif key not in self._pods:
                self._pods[key] = Pod(self, manifest, next(numbers))
            elif "deletionTimestamp" in metadata:
                self._pods[key].is_ending.set()

    def _watch_services(self) -> None:
        slices: dict[str, dict[str, Object]] = defaultdict(dict)
        for exists, changed in self._watch("/apis/discovery.k8s.io/v1/endpointslices"):
            namespace = changed["metadata"]["namespace"]
            slices[namespace][changed["metadata"]["name"]] = changed if exists else {}
            addresses = defaultdict(list)
            for part in slices[namespace].values():
                for endpoint in part.get("endpoints") or ():
                    service = part["metadata"]["labels"]["kubernetes.io/service-name"]
                    names = [service, f"{service}.{namespace}.svc"]
                    if "hostname" in endpoint:
                        names.append(f"{endpoint['hostname']}.{service}.{namespace}.svc")
                    for name in names if endpoint["conditions"]["ready"] else ():
                        addresses[name] += endpoint["addresses"]
            write_hosts(self.folder(namespace) / "hosts", addresses)

    def _exec(self, connection: ServerConnection) -> None:
        """Serve /exec/NAMESPACE/POD/CONTAINER. The command starts when its input is complete."""
        url = urlsplit(connection.request.path)
        query = parse_qs(url.query)
        _, _, namespace, name, _ = url.path.split("/")
        stdin = b""
        while "input" in query and (message := connection.recv()) != CLOSE + STDIN:
            stdin += message.removeprefix(STDIN)
        error, out, err = self._pods[namespace, name].execute(query["command"], stdin)
        status = {"status": "Failure", "message": error} if error else {"status": "Success"}
        for message in (STDOUT + out, STDERR + err, STATUS + json.dumps(status).encode()):
            connection.send(message)


class Pod:
    """A pod with one container. A thread runs it until the pod is deleted."""

    def __init__(self, kubelet: Kubelet, manifest: Object, number: int) -> None:
        self.is_ending = threading.Event()
        self._api = kubelet.api
        self._name, self._uid = manifest["metadata"]["name"], manifest["metadata"]["uid"]
        self._namespace = manifest["metadata"]["namespace"]
        self._objects = f"/api/v1/namespaces/{self._namespace}"
        self._url = f"{self._objects}/pods/{self._name}"
        self._folder = kubelet.folder(self._namespace)
        self._held = self._folder / f"{self._name}.held"
        self._spec = manifest["spec"]
        ordinal = manifest["metadata"].get("labels", {}).get("apps.kubernetes.io/pod-index", 0)
        self._machine = f"machine-{ordinal}"
        [self._container] = self._spec["containers"]
        self._ip, self._network = f"10.213.0.{number}", f"{kubelet.network}-{self._uid}"
        netns.add_place(f"{kubelet.network}-hub", self._network, self._ip, f"pod{number}")
        self._process: subprocess.Popen[bytes] | None = None
        self._exits: list[int] = []
        self._reported: object = None
        self._ready_until = self._back_off_until = 0.0
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def remove(self) -> None:
        """Kill the container. Connections to its address then get no response."""
        self.is_ending.set()
        if self._process is not None:
            self._process.kill()
        self._thread.join()
        self._held.unlink(missing_ok=True)
        netns.run(("ip", "netns", "del", self._network))

    def execute(self, command: list[str], stdin: bytes) -> tuple[str, bytes, bytes]:
        """Run a command in the container. Returns an error or "", stdout and stderr."""
        if self._process is None or self._process.poll() is not None:
            return "container not found", b"", b""
        with tempfile.TemporaryDirectory() as folder:
            given, out, err = (Path(folder, name) for name in ("in", "out", "err"))
            given.write_bytes(stdin)
            with given.open("rb") as source, out.open("wb") as sink, err.open("wb") as errors:
                process = self._spawn(command, stdin=source, stdout=sink, stderr=errors)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            error = f"exit code {process.returncode}" if process.returncode else ""
            if usage.ru_maxrss * 1024 > quantity(self._container["resources"]["limits"]["memory"]):
                error = f"OOMKilled: the command needed {usage.ru_maxrss} KiB"
            return error, out.read_bytes(), err.read_bytes()

    def _spawn(self, command: list[str], **streams: object) -> subprocess.Popen[bytes]:
        environment = self._start.environment | {"PATH": PATH}
        return subprocess.Popen([*self._sandbox, *command], env=environment, **streams)

    def _run(self) -> None:
        while not self.is_ending.wait(INTERVAL_SECONDS):
            if self._process is not None or self._prepare():
                self._supervise()
        if self._process is not None:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(self._spec["terminationGracePeriodSeconds"])
            self._process.kill()
            self._process.wait()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        self._api.request("DELETE", self._url, json=options)

    def _prepare(self) -> bool:
        """Bind the pod and create its sandbox. False while one of its claims is not available."""
        objects = [
            {"kind": kind, **item}
            for kind in ("ConfigMap", "Secret", "PersistentVolumeClaim")
            for item in self._api.get(f"{self._objects}/{kind.lower()}s").json()["items"]
            if "deletionTimestamp" not in item["metadata"]
        ]
        data = {
            (item["kind"], item["metadata"]["name"]): {
                key: base64.b64decode(value).decode() if item["kind"] == "Secret" else value
                for key, value in item.get("data", {}).items()
            }
            for item in objects
        }
        volumes = {}
        for volume in self._spec.get("volumes", ()):
            if claim := volume.get("persistentVolumeClaim", {}).get("claimName"):
                if ("PersistentVolumeClaim", claim) not in data:
                    return False
                uid = find(objects, "PersistentVolumeClaim", claim)["metadata"]["uid"]
                volumes[volume["name"]] = self._folder / uid
                (self._folder / uid / "lost+found").mkdir(parents=True, exist_ok=True)
            else:
                volumes[volume["name"]] = self._write_files(volume, data)
        mounts = [
            Mount(volumes[mount["name"]], mount["mountPath"], mount.get("readOnly", False))
            for mount in self._container.get("volumeMounts", ())
        ]
        root, hosts = self._folder / self._uid, self._folder / "hosts"
        self._sandbox = sandbox(root, self._network, hosts, mounts)
        secrets = {name: values for (kind, name), values in data.items() if kind == "Secret"}
        self._start = started(
            objects,
            self._container,
            pod=self._name,
            namespace=self._namespace,
            machine=self._machine,
            secrets=secrets,
        )
        binding = {"metadata": {"name": self._name}, "target": {"name": self._machine}}
        self._api.post(f"{self._url}/binding", json=binding)
        return True

    def _write_files(self, volume: Object, data: dict[tuple[str, str], dict[str, str]]) -> Path:
        """Create the directory of a volume with a Secret or a ConfigMap."""
        source = volume.get("secret") or volume["configMap"]
        key = (
            ("Secret", source["secretName"])
            if "secret" in volume
            else ("ConfigMap", source["name"])
        )
        values = data.get(key, {}) if source.get("optional") else data[key]
        paths = {item["key"]: item["path"] for item in source.get("items", ())}
        folder = self._folder / f"{self._uid}-{volume['name']}"
        folder.mkdir(exist_ok=True)
        for name in values.keys() & (paths or values):
            (folder / paths.get(name, name)).write_text(values[name])
        return folder

    def _supervise(self) -> None:
        """Start or restart the container if necessary, and report the status of the pod."""
        if self._process is not None and self._process.poll() is not None:
            self._exits.append(self._process.returncode)
            self._process, self._ready_until = None, 0.0
            if len(self._exits) >= 2 and min(self._exits[-2:]) >= 0:  # not ended by a signal
                self._back_off_until = time.monotonic() + BACK_OFF_SECONDS
        elif self._process is None and self._may_start():
            with (self._folder / f"{self._name}.log").open("ab") as log:
                self._process = self._spawn(self._start.command, stdout=log, stderr=log)
        self._report(is_ready=self._process is not None and self._is_ready())

    def _may_start(self) -> bool:
        return not (self._is_finished() or self._is_backing_off() or self._held.exists())

    def _is_backing_off(self) -> bool:
        return time.monotonic() < self._back_off_until

    def _is_finished(self) -> bool:
        return bool(self._exits) and self._spec["restartPolicy"] == "Never"

    def _is_ready(self) -> bool:
        if "readinessProbe" not in self._container or time.monotonic() < self._ready_until:
            return True
        request = self._container["readinessProbe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
        url = f"http://{self._ip}:{ports[request['port']]}{request['path']}"
        try:
            with urllib.request.urlopen(url, timeout=2):
                self._ready_until = time.monotonic() + READY_SECONDS
                return True
        except OSError, http.client.HTTPException:
            return False

    def _report(self, *, is_ready: bool) -> None:
        """The ID of the container is its PID. It is empty while the container does not run."""
        container = {
            "name": self._container["name"],
            "containerID": str(self._process.pid) if self._process else "",
            "restartCount": len(self._exits),
            "state": {"waiting": {"reason": "CrashLoopBackOff"}} if self._is_backing_off() else {},
            "lastState": {"terminated": {"exitCode": self._exits[-1]}} if self._exits else {},
        }
        if (container, is_ready) == self._reported:
            return
        self._reported = container, is_ready
        phase = "Running"
        if self._is_finished():
            phase = "Failed" if self._exits[-1] else "Succeeded"
        now = datetime.now(UTC).isoformat()
        status = {
            "phase": phase,
            "podIP": self._ip,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [container],
        }
        # With the UID, the request cannot change a later pod of the same name.
        self._api.patch(
            f"{self._url}/status",
            json={"metadata": {"uid": self._uid}, "status": status},
            headers={"Content-Type": "application/merge-patch+json"},
        )


if __name__ == "__main__":
    Kubelet(Path(sys.argv[1]), sys.argv[2]).run()
