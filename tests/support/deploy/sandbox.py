"""Runs a command like a container of the image, but with the Python of the tests.

The command has its own network, no capabilities and a read-only root file system. Its volumes and
its hosts file are at the same paths as in a real container. All mounts belong to a mount namespace
that ends with the command. This needs root.
"""

import os
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tools.chaos import netns

ROOT: Final = Path(__file__).parents[3]
PATH: Final = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

_SYSTEM: Final = (
    *(path for path in ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc") if Path(path).exists()),
    *(sys.base_prefix, sys.prefix),
)
_ENTER: Final = """
mount --all --fstab "$0.fstab" &&
    exec chroot "$0" setpriv --bounding-set=-all --inh-caps=-all --no-new-privs -- "$@"
"""


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    read_only: bool = False


def sandbox(root: Path, network: str, hosts: Path, mounts: Iterable[Mount]) -> list[str]:
    """Prepare the directory `root`, and return a prefix for commands. They keep their PID.

    Args:
        network: the name of a network namespace.
        hosts: the file /etc/hosts. There is no DNS.
    """
    lines = [f"{root} {root} none bind,ro"]
    lines += [f"{path} {root}{path} none rbind" for path in ("/dev", "/proc")]
    for mount in (
        Mount(ROOT, str(ROOT)),  # writable, so that Python can store compiled modules
        *(Mount(Path(path), path, read_only=True) for path in _SYSTEM),
        Mount(hosts, "/etc/hosts", read_only=True),
        Mount(Path(os.devnull), "/etc/resolv.conf"),
        *mounts,
    ):
        options = "bind,ro" if mount.read_only else "bind"
        lines.append(f"{mount.source} {root}{mount.target} none {options}")
    for source, target, *_ in map(str.split, lines):
        if Path(source).is_dir():
            Path(target).mkdir(parents=True, exist_ok=True)
    Path(f"{root}.fstab").write_text("".join(f"{line}\n" for line in lines))
    return [*netns.enter(network), "unshare", "--mount", "sh", "-c", _ENTER, str(root)]


def write_hosts(path: Path, addresses: Mapping[str, Iterable[str]]) -> None:
    """Write the IP addresses of each name. Running commands see the change."""
    lines = [f"{ip} {name}\n" for name, ips in addresses.items() for ip in ips]
    path.touch()
    # The file is mounted, so it must be changed in place. It is never empty in between.
    with path.open("r+") as file:
        file.write("".join(["127.0.0.1 localhost\n", *lines]))
        file.truncate()
