"""A complete Kubernetes on the isolated machine of machine.sh.

It adds a scheduler, a kubelet, containerd, kube-proxy and CoreDNS to the control plane of
tests/kubernetes. Volumes are directories. Network policies are not enforced.
"""

import os
import resource
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from string import Template
from typing import Final

from tests.container.podman import run
from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.manifests import PROGRAMS, program
from tests.support.polling import wait_for

MACHINE: Final = str(Path(__file__).with_name("machine.sh"))
CONFIGURATION: Final = Path(__file__).with_name("configuration")
VOLUMES: Final = 32
NEEDED_PROGRAMS: Final = (
    "kube-apiserver",
    "kubelet",
    "kubectl",
    "etcd",
    "coredns",
    "helm",
    "rclone",
)
"""One program of each package."""

NETWORK: Final = """
ip link set lo up
# Without a fixed MAC address, that of the bridge would change when pods come and go.
ip link add cni0 address 02:00:00:00:00:01 up type bridge
ip address add 198.51.100.1/24 dev cni0  # the machine and its pods
ip address add 198.51.100.2 dev lo       # two DNS servers
ip address add 198.51.100.3 dev lo
ip route add 192.0.2.0/24 dev cni0       # Services
"""


def check_requirements() -> None:
    """Raise RuntimeError if this computer cannot run the machine, or if a program is missing."""
    run(MACHINE, "check")
    if missing := [name for name in NEEDED_PROGRAMS if not shutil.which(name, path=PROGRAMS)]:
        raise RuntimeError(f"tests/README.md explains how to install {', '.join(missing)}")


@contextmanager
def kubernetes(directory: Path, images: Path) -> Iterator[ControlPlane]:
    """Run Kubernetes with an archive of images. Afterwards, the directory still has all logs."""
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    for path in shutil.copytree(CONFIGURATION, directory / "configuration").iterdir():
        text = Template(path.read_text()).safe_substitute(directory=directory, files=open_files)
        path.write_text(text)
    # Variables such as HTTPS_PROXY do not apply to the machine.
    proxies = [f"--unset={name}" for name in os.environ if name.lower().endswith("_proxy")]
    # The machine ends first, because the stack can only kill the commands that have entered it.
    with ExitStack() as stack, _machine(directory):
        plane = ControlPlane(directory, (MACHINE, "enter", str(directory), *proxies), stack)
        plane.must(NETWORK)
        plane.start("containerd", "containerd", "--config=configuration/containerd.toml")
        plane.start_api_server("--kubelet-preferred-address-types=InternalIP")
        plane.start_controllers("--controllers=*", "--flex-volume-plugin-dir=/run/flex")
        plane.start_scheduler()
        plane.must(f"ctr --connect-timeout 2m --namespace k8s.io images import {images}")
        _start_node(plane)
        yield plane


@contextmanager
def _machine(directory: Path) -> Iterator[None]:
    # In a separate session, Ctrl-C cannot interrupt the cleanup.
    machine = subprocess.Popen(
        (MACHINE, "run", directory),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    try:
        assert machine.stdout is not None
        assert machine.stdout.readline() == b"ready\n"
        yield
    finally:
        machine.communicate()
        for large in ("lib", "etcd", "volumes"):
            shutil.rmtree(directory / large, ignore_errors=True)
    assert machine.returncode == 0


def _start_node(plane: ControlPlane) -> None:
    config = f"--kubeconfig={plane.config}"
    plane.start(
        "kubelet",
        program("kubelet"),
        config,
        "--config=configuration/kubelet.yaml",
        "--node-ip=198.51.100.1",
    )
    plane.start(
        *("kube-proxy", program("kube-proxy"), config, "--cluster-cidr=198.51.100.0/24"),
        # With these options, it changes no global settings of the kernel.
        *("--oom-score-adj=0", "--conntrack-max-per-core=0"),
        *("--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0"),
    )
    for address in ("198.51.100.2", "198.51.100.3"):
        plane.start(
            f"coredns-{address}",
            "env",
            f"ADDRESS={address}",
            program("coredns"),
            "-conf=configuration/Corefile",
        )
    volume = Template((plane.directory / "configuration/volume.yaml").read_text())
    for number in range(VOLUMES):
        (plane.directory / f"volumes/{number}").mkdir(parents=True)
    volumes = "---\n".join(volume.substitute(number=number) for number in range(VOLUMES))
    plane.must("kubectl create --filename configuration/objects.yaml --filename -", volumes)
    wait_for(lambda: plane.get("/api/v1/nodes")["items"])
    plane.must("kubectl wait --for condition=Ready node/machine --timeout 5m")
