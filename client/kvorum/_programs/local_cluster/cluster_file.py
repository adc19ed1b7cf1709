"""The file DIR/cluster.json, which describes a local cluster.

Rules of this module: the file is replaced atomically, so that readers never see a partial file. The
contents are checked when the file is read. The module imports only the standard library and the
base of kvorum, so that client commands find the cluster quickly.
"""

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

from kvorum._base.atomic_file import write_durably
from kvorum.errors import KvorumError

DEFAULT_DIRECTORY: Final = Path(".kvorum")
DIRECTORY_VARIABLE: Final = "KVORUM_CLUSTER_DIR"

FILE_NAME: Final = "cluster.json"
FORMAT: Final = 3


def default_directory() -> Path:
    """Return the directory of the local cluster that commands use by default."""
    return Path(os.environ.get(DIRECTORY_VARIABLE) or DEFAULT_DIRECTORY)


class LocalClusterError(KvorumError):
    """A command on the local cluster failed."""


class NoClusterHere(LocalClusterError):
    """The directory does not contain a local cluster."""


@dataclass(frozen=True, slots=True)
class ProcessIdentity:
    """Identifies a process even if its process ID is reused later."""

    pid: int
    created: float
    """The start time, in seconds since the Unix epoch."""
    since_boot: str = ""
    """The boot, and the start time since then, which a step of the system clock does not change.
    Empty if the system does not identify its boots, and in files from before 0.6.0."""


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A node and its last process."""

    name: str
    address: str
    admin: str
    """host:port of the HTTP server for probes and metrics."""
    process: ProcessIdentity | None = None
    introduction: tuple[str, ...] = ()
    """The `--cluster` or `--join` argument for `kvorum node`. It is empty after the first
    successful start, because the data directory then contains the cluster."""


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """The contents of cluster.json."""

    nodes: tuple[NodeRecord, ...]
    flags: tuple[str, ...] = ()
    """Additional arguments of `kvorum node`, the same for all nodes and restarts."""

    @property
    def target(self) -> str:
        """The target with which `kvorum.open` connects to the cluster."""
        return "kvorum://" + ",".join(node.address for node in self.nodes)

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read DIR/cluster.json.

        Raises:
            NoClusterHere: the file does not exist.
            LocalClusterError: the file has a different format.
        """
        path = directory / FILE_NAME
        try:
            return cls._parse(json.loads(path.read_text("utf-8")))
        except FileNotFoundError, NotADirectoryError:
            raise NoClusterHere(
                f"there is no local cluster in {directory}; start one with `kvorum cluster up`"
            ) from None
        except ValueError as error:
            raise LocalClusterError(
                f"{path} was not written by this version of kvorum ({error}):"
                f" stop the nodes manually and delete {directory}"
            ) from error

    @classmethod
    def _parse(cls, content: object) -> Self:
        match content:
            case {"format": int(found), "nodes": [*nodes], "flags": [*flags]} if found == FORMAT:
                return cls(
                    nodes=tuple(_parse_node(node) for node in nodes),
                    flags=tuple(str(flag) for flag in flags),
                )
            case _:
                raise ValueError(f"the fields do not match format {FORMAT}")

    def write(self, directory: Path) -> None:
        """Replace DIR/cluster.json atomically."""
        path = directory / FILE_NAME
        content = json.dumps({"format": FORMAT, **asdict(self)}, indent=2) + "\n"
        write_durably(path, content.encode(), mode=0o666, temporary=path.with_suffix(".tmp"))

    @staticmethod
    def remove(directory: Path) -> None:
        """Delete DIR/cluster.json if it exists."""
        (directory / FILE_NAME).unlink(missing_ok=True)


def _parse_node(node: object) -> NodeRecord:
    match node:
        case {
            "name": str(name),
            "address": str(address),
            "admin": str(admin),
            "process": process,
            "introduction": [*introduction],
        }:
            arguments = tuple(str(argument) for argument in introduction)
            return NodeRecord(name, address, admin, _parse_process(process), arguments)
        case _:
            raise ValueError(f"node {node!r}")


def _parse_process(process: object) -> ProcessIdentity | None:
    match process:
        case None:
            return None
        case {"pid": int(pid), "created": float(created), **more}:
            return ProcessIdentity(pid, created, str(more.get("since_boot", "")))
        case _:
            raise ValueError(f"process {process!r}")
