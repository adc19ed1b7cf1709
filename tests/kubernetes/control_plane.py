"""A real control plane of Kubernetes on loopback: etcd, the API server and the controllers."""

import secrets
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Final

import httpx
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from kvorum._programs.local_cluster import processes
from tests.support.deploy.manifests import Object, program
from tests.support.deploy.sandbox import PATH
from tests.support.polling import WAIT_SECONDS, wait_for

CONTROLLERS: Final = (
    "statefulset,deployment,replicaset,job,endpointslice,garbagecollector,pvc-protection"
)
WITHOUT_KUBELET: Final = (
    "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",
    # `kubectl exec` then reaches kubelet.py as a WebSocket, and not in the protocol SPDY.
    "--feature-gates=TranslateStreamCloseWebsocketRequests=false",
)
ZONE: Final = "topology.kubernetes.io/zone"


def machines(status: Object) -> Iterator[Object]:
    """The Node objects of nine machines. machine-4 is in zone-1."""
    for number in range(9):
        name = f"machine-{number}"
        labels = {"kubernetes.io/hostname": name, ZONE: f"zone-{number % 3}"}
        metadata = {"name": name, "labels": labels}
        yield {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status}


class ControlPlane:
    """Starts the programs. Their files and logs are in the directory."""

    def __init__(self, directory: Path, prefix: Sequence[str], stack: ExitStack) -> None:
        self.directory = directory
        self.prefix = prefix
        """Runs a command in the network of the control plane."""
        self.config = directory / "kubeconfig"
        self._stack = stack

    def start(self, name: str, *command: str) -> None:
        """Run a program until the control plane ends."""
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen([*self.prefix, *command], stdout=log, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def start_api_server(self, *options: str, store: str = "") -> None:
        """`store` has the URLs for etcd's API. By default, a real etcd is started."""
        api_server, store = program("kube-apiserver"), store or self._start_etcd()
        [port], key = processes.free_ports(1), self.directory / "accounts.key"
        key.write_bytes(
            ec.generate_private_key(ec.SECP256R1()).private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.TraditionalOpenSSL,
                serialization.NoEncryption(),
            )
        )
        token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{token},admin,1,system:masters\n")
        server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.config.write_text(yaml.safe_dump(config))
        self.start(
            *("api-server", api_server, f"--etcd-servers={store}", f"--secure-port={port}"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"),
            *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=192.0.2.0/24"),
            *(f"--cert-dir={self.directory}", f"--token-auth-file={self.directory}/tokens"),
            *("--authorization-mode=RBAC", "--service-account-issuer=https://localhost"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            *options,
        )
        wait_for(lambda: self.run("kubectl get --raw /readyz").returncode == 0)

    def _start_etcd(self) -> str:
        url, peer_url = (f"http://127.0.0.1:{port}" for port in processes.free_ports(2))
        self.start(
            *("etcd", program("etcd"), f"--data-dir={self.directory}/etcd"),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--listen-peer-urls={peer_url}", "--unsafe-no-fsync"),
        )
        return url

    def start_controllers(self, *options: str) -> None:
        self.start(
            *("controllers", program("kube-controller-manager"), f"--kubeconfig={self.config}"),
            *(f"--controllers={CONTROLLERS}", "--leader-elect=false", "--secure-port=0"),
            *options,
        )

    def start_scheduler(self) -> None:
        options = (f"--kubeconfig={self.config}", "--leader-elect=false", "--secure-port=0")
        self.start("scheduler", program("kube-scheduler"), *options)

    def get(self, path: str) -> Object:
        """Read from the API. Tests poll with this, because each kubectl takes 0.1 s of CPU time."""
        found: Object = self._proxy.get(path).raise_for_status().json()
        return found

    @cached_property
    def _proxy(self) -> httpx.Client:
        """A Unix socket leads into the network of the control plane. Its path must be short."""
        socket = Path(self._stack.enter_context(tempfile.TemporaryDirectory()), "api")
        options = (f"--kubeconfig={self.config}", f"--unix-socket={socket}")
        self.start("proxy", program("kubectl"), "proxy", *options)
        wait_for(lambda: "Starting to serve" in (self.directory / "proxy.log").read_text())
        transport = httpx.HTTPTransport(uds=str(socket))
        client = httpx.Client(transport=transport, base_url="http://localhost", timeout=None)
        return self._stack.enter_context(client)

    def run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run commands in the shell of an operator, until one of them fails."""
        environment = {
            "PATH": f"{Path(program('kubectl')).parent}:{PATH}",
            "GOGC": "off",  # garbage collection takes a third of the time of kubectl
            "HOME": str(self.directory),
            "KUBECONFIG": str(self.config),
            "TIMEOUT_SECONDS": str(WAIT_SECONDS),
        }
        return subprocess.run(
            [*self.prefix, "sh", "-ec", script],
            cwd=self.directory,
            env=environment,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )

    def must(self, script: str, stdin: str = "") -> str:
        """Run commands that must succeed. Returns stdout, followed by stderr."""
        ran = self.run(script, stdin)
        assert ran.returncode == 0, f"{script}\n{ran.stdout}{ran.stderr}"
        return ran.stdout + ran.stderr

    def must_fail(self, script: str) -> str:
        """Run commands of which one must fail. Returns stdout, followed by stderr."""
        ran = self.run(script)
        assert ran.returncode != 0, f"{script}\n{ran.stdout}{ran.stderr}"
        return ran.stdout + ran.stderr


@contextmanager
def control_plane(
    directory: Path, prefix: Sequence[str] = (), options: Sequence[str] = ()
) -> Iterator[ControlPlane]:
    """A control plane whose API server is ready. It has no controllers yet."""
    with ExitStack() as stack:
        plane = ControlPlane(directory, prefix, stack)
        plane.start_api_server(*WITHOUT_KUBELET, *options)
        yield plane
