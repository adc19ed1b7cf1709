"""The settings of a node. They are validated together before anything starts.

`NodeConfig` is the only definition of the settings. `make docs` generates the options of
`kvorum node`, deploy/kvorum.toml and docs/reference/settings.md from it. The first line of the
docstring of a setting is the help of its option.
"""

import hashlib
import ipaddress
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

from kvorum import limits
from kvorum._base.protocol.exposure import is_loopback
from kvorum._base.security.tls import TLS
from kvorum.units import parse_duration, parse_size
from kvorum_node.machine import levels
from kvorum_node.namespaces.nodes import REBUILD_AFTER_SECONDS
from kvorum_node.peers.security import PeerSecurity
from kvorum_node.raft.types import NodeId
from kvorum_node.requests.space import MIN_FREE_BYTES
from kvorum_node.storage.memory_budget import MemoryBudget

_NAME: Final = r"n[1-9][0-9]{0,8}"
_LABEL: Final = r"[A-Za-z0-9_.:/-]{0,253}"
_WITH_UNIT: Final = re.compile(r"\s*[0-9][0-9.]*\s*[A-Za-z].*")


def _with_unit(parse: Callable[[str], float]) -> BeforeValidator:
    """Let `parse` read values with a unit, such as 256MiB or 1h."""

    def read(given: object) -> object:
        if isinstance(given, str) and _WITH_UNIT.fullmatch(given):
            return parse(given)
        return given

    return BeforeValidator(read)


_ANY_CASE: Final = BeforeValidator(lambda given: given.lower() if isinstance(given, str) else given)


@dataclass(frozen=True, slots=True)
class Metavar:
    """The word that stands for the value of a setting in `kvorum node --help`."""

    text: str


Address = Annotated[str, Metavar("host:port")]
File = Annotated[str, Metavar("file")]
Switch = Annotated[bool, Metavar("on/off")]
Bytes = Annotated[int, Field(le=limits.MAX_INTEGER), _with_unit(parse_size), Metavar("bytes")]
Seconds = Annotated[float, _with_unit(parse_duration), Metavar("seconds")]
Milliseconds = Annotated[
    int, _with_unit(lambda text: round(parse_duration(text) * 1000, 3)), Metavar("ms")
]


class NodeConfig(BaseModel):
    """The settings of one node, from options, environment variables and a file."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    name: str = ""
    """The name of the node, such as n1.

    It is an n and a number, and can never change for a data directory. If empty, the name is read
    from the data directory. A new node then gets its name from the cluster that it joins
    (docs/reference/placement.md#automatic-joining)."""

    data_dir: Path = Field(examples=["/var/lib/kvorum/node"])
    """The data directory of the node.

    No other node may use it, or a copy of it."""

    listen: Address = Field(examples=["127.0.0.1:7100"])
    """The address for clients and peers.

    If `peer_port` is set, peers use that port instead."""

    admin_listen: Address = ""
    """The address for probes and metrics over HTTP.

    Empty: disabled. Clients of this port see the state of the node, but no data
    (docs/operations/configuration.md#probes)."""

    peer_port: Annotated[int, Metavar("port")] = Field(default=0, ge=0, le=65_535)
    """A separate port for peers, the same on all members.

    It is on the same host as `listen`. A firewall can close it for clients. To change it in a
    running cluster, set `tls` to "optional" and `insecure` to on for the time being, and restart
    one node after the other. 0: peers use `listen`."""

    advertise: Address = ""
    """The address under which others reach the node.

    Empty: the address in `cluster`, or `listen`. It is required with `join` if `listen` is an
    address such as 0.0.0.0. The address of an existing member does not change with this setting."""

    cluster: Annotated[Mapping[str, str], Metavar("members")] = Field(
        default_factory=dict[str, str],
        examples=[{"n1": "h1:7100", "n2": "h2:7100", "n3": "h3:7100"}],
    )
    """The members of a new cluster: n1=host:port,n2=...

    In a file, it is a table. It must be the same on each of these members. The first start needs
    `cluster` or `join`. Later, the node takes the members from its data directory. The cluster
    begins when all these members run. Afterward, a majority is enough."""

    join: Annotated[tuple[str, ...], Metavar("host:port,...")] = ()
    """Join the cluster of these nodes.

    Some members of the running cluster are enough. A node with a name must first be added with
    `kvorum member add`, while a node without a name adds itself. Only the first start needs this
    setting."""

    bootstrap_nodes: Annotated[tuple[str, ...], Metavar("host:port,...")] = ()
    """With --join: create the cluster if all these nodes are empty.

    These are the advertised addresses of all nodes. The first of them creates the cluster, and must
    be the same on each node. An existing cluster is joined instead
    (docs/reference/placement.md#create-the-cluster-automatically)."""

    bootstrap_access_control: Switch = False
    """With --bootstrap-nodes: begin with access control enabled.

    This needs TLS. No token is created: the certificate of the nodes is the administrator. The
    setting does not change an existing cluster."""

    bootstrap_snapshot: File = ""
    """With --bootstrap-nodes: begin with the data of this backup.

    Only the first of these nodes reads the file, and only when it creates the cluster."""

    bootstrap_first_revision: Annotated[int, Metavar("n")] = Field(
        default=0, ge=0, le=limits.MAX_FIRST_REVISION
    )
    """With --bootstrap-snapshot: continue at this revision. 0 is the time in microseconds.

    It must exceed all revisions of the old cluster and of earlier restores."""

    bootstrap_reset_clock: Switch = False
    """With --bootstrap-snapshot: move a wrong log time to the real time."""

    creation_permit: Annotated[str, Metavar("name")] = ""
    """With --bootstrap-nodes: create a cluster only if this name resolves.

    It is a host name that exists only during the installation. Nodes that lose all their data later
    then wait for a restore. A start from `bootstrap_snapshot` needs no permit."""

    cluster_name: str = Field(default="kvorum", min_length=1)
    """Distinguishes clusters that begin with the same members.

    It is part of the cluster ID."""

    host: Annotated[str, Metavar("name")] = ""
    """The machine on which the node runs. Default: its host name.

    Two replicas of a namespace are only placed on one host if this cannot be avoided. In a
    container, set it to the name of the machine (docs/reference/placement.md#placement). In a pod,
    the default is the variable KUBERNETES_NODE_NAME."""

    zone: Annotated[str, Metavar("name")] = ""
    """The zone of the node, such as a rack or a data center.

    Two replicas of a namespace are only placed in one zone if this cannot be avoided. Empty: the
    node shares its zone with no other node. In a pod, the default is the variable
    KUBERNETES_ZONE."""

    rebuild_after_seconds: Seconds = Field(default=REBUILD_AFTER_SECONDS, ge=0, le=10**9)
    """Rebuild the replicas of a node that is down this long. 0 is never.

    They are copied to other nodes from the remaining replicas. It should be longer than the restart
    of a machine. The setting of the leader applies, so all nodes should have the same one."""

    fsync: Switch = True
    """Only for tests: with off, a power failure loses writes.

    With on, writes are synced to the disk. With off, acknowledged writes can be lost, and a node
    may vote twice."""

    tick_ms: Milliseconds = Field(default=50, ge=1, le=10_000)
    """The length of a Raft tick.

    The node counts the time for heartbeats and elections in ticks."""

    election_timeout_ms: Milliseconds = Field(default=1000, ge=10, le=600_000)
    """Start an election if the leader is silent for this time.

    It must be at least 6 ticks. Smaller values shorten the interruption after a failure, but a slow
    network or disk can then cause elections."""

    log_max_bytes: Bytes = Field(default=256 << 20, ge=1 << 16)
    """The size of the Raft log at which log compaction begins.

    Log compaction deletes the older half of the log. A follower that needs deleted entries gets a
    snapshot of the whole state instead. While a follower is catching up, the log may be larger
    (docs/operations/disk-space.md). Larger values need more disk space, but avoid snapshots after
    longer outages."""

    log_max_entries: Annotated[int, Metavar("n")] = Field(default=1_000_000, ge=1 << 10)
    """The number of entries at which log compaction begins.

    Each entry needs about 8 bytes of memory. While a follower receives a snapshot, the log may have
    16 times as many entries."""

    snapshot_rate_bytes: Bytes = Field(default=100 << 20, ge=1 << 20)
    """How many bytes per second the node sends to new members and backups.

    The limit applies to all these transfers together. Choose a lower value if they slow down
    clients, because they use most of the bandwidth of the network or the disk."""

    memory_bytes: Bytes = Field(default=0, ge=0)
    """The memory limit of the process. It sizes caches and connections.

    In a container, use the limit of the container. The minimum is 384 MiB, and 0 means 1 GiB. If
    the value is above the real limit, the system may kill the node. With smaller values, more reads
    need the disk, and fewer clients can connect (docs/operations/configuration.md#memory)."""

    verify_interval_seconds: Seconds = Field(default=86_400.0, ge=0, le=366 * 86_400.0)
    """How often members compare their data. 0 is never.

    For this, each member reads its whole state. It spends at most a quarter of its time on that
    (docs/operations/troubleshooting.md#silent-corruption)."""

    history_seconds: Seconds = Field(default=limits.DEFAULT_HISTORY_SECONDS, ge=1, le=10**9)
    """How long old revisions remain readable.

    History compaction deletes older MVCC revisions, so reads and watches can no longer begin there.
    The default history gives way when its space is needed. A value that you set is kept even if
    writes must be refused. The setting of the leader applies, so all nodes should have the same
    one (docs/operations/disk-space.md#history)."""

    quota_bytes: Bytes = Field(default=0, ge=0)
    """Refuse writes above this size of all data. 0 is no limit.

    The size is that of log and state together. The quota must be at least twice `log_max_bytes`.
    Writes continue while a majority of the nodes is below its limits
    (docs/operations/disk-space.md)."""

    min_free_bytes: Bytes = Field(default=MIN_FREE_BYTES, ge=0)
    """Refuse writes if the free disk space is below this size.

    This applies to the file system of the data directory. With a small value, a disk that fills
    quickly can stop the node before it refuses writes. 0 disables the check."""

    max_feature_level: Annotated[int, Metavar("level")] = Field(default=0, ge=0, le=1 << 16)
    """Hold the feature level back, to allow a rollback.

    The cluster does not raise its level above this while this node is a member. The setting does
    not lower the level. 0: no limit (docs/operations/upgrades.md#keep-a-rollback-possible)."""

    log_format: Annotated[Literal["text", "json"], _ANY_CASE, Metavar("format")] = "text"
    """The format of log lines: text or json.

    The node logs to stderr."""

    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], _ANY_CASE, Metavar("level")
    ] = "info"
    """The lowest level to log: debug, info, warning or error."""

    insecure: Switch = False
    """Serve other machines without TLS or access control.

    Everybody who can connect may then read and change all data, unless access control is enabled.
    Without this setting, a node that listens beyond loopback needs TLS, and always checks
    credentials (docs/operations/security.md)."""

    tls: Annotated[Literal["", "off", "optional", "required"], _ANY_CASE, Metavar("mode")] = ""
    """off, optional or required. Default: required with --tls-cert.

    Says whether clients and peers must use TLS. With "optional", the node also accepts connections
    without TLS, and connects to peers with TLS if they accept it. This allows a running cluster to
    change to TLS (docs/operations/security.md). Beyond loopback, only "required" works without
    `insecure`."""

    tls_cert: File = ""
    """The certificate of the node.

    It is in PEM format, and has the URI urn:kvorum:node."""

    tls_key: File = ""
    """The private key of the certificate."""

    tls_ca: File = ""
    """The CA of the certificates of nodes and clients.

    The file can contain the certificates of several certificate authorities."""

    tls_client_certificates: Switch = False
    """Require a certificate from every client.

    Without `peer_port`, certificates are always required."""

    audit_log: File = ""
    """The audit log. Default: the log of the node.

    See docs/operations/security.md#audit-log."""

    audit_data: Switch = False
    """Include reads and writes of data in the audit log.

    These are the reads, writes and watches that were allowed."""

    @field_validator("name")
    @classmethod
    def _is_name(cls, name: str) -> str:
        if name:
            parse_name(name)
        return name

    @field_validator("max_feature_level")
    @classmethod
    def _is_supported(cls, level: int) -> int:
        if 0 < level < levels.OLDEST:
            raise ValueError(f"this version needs at least {levels.OLDEST}: remove the setting")
        return level

    @field_validator("host", "zone")
    @classmethod
    def _is_label(cls, label: str) -> str:
        if re.fullmatch(_LABEL, label) is None:
            raise ValueError("use at most 253 letters, digits and the characters . _ - : /")
        return label

    @field_validator("data_dir", mode="before")
    @classmethod
    def _is_directory(cls, path: object) -> object:
        if not isinstance(path, str | Path):
            return path
        if not str(path):
            raise ValueError("no directory is given")
        try:
            return Path(path).expanduser()  # no shell expands it in a file or in `--data-dir=`
        except RuntimeError as error:
            raise ValueError(str(error)) from None

    @field_validator("cluster", mode="before")
    @classmethod
    def _has_no_settings(cls, cluster: object) -> object:
        if isinstance(cluster, Mapping):
            for name in cluster:
                if name in cls.model_fields:
                    raise ValueError(
                        f"{name} is not a member: write settings above the line [cluster]"
                    )
        return cluster

    @field_validator("admin_listen")
    @classmethod
    def _is_listening_address(cls, address: str) -> str:
        return check_address(address) if address else address

    @field_validator("listen")
    @classmethod
    def _is_address(cls, address: str) -> str:
        return check_address(address)

    @field_validator("advertise")
    @classmethod
    def _is_address_or_empty(cls, address: str) -> str:
        return check_member_address(address) if address else address

    @field_validator("cluster")
    @classmethod
    def _are_members(cls, cluster: Mapping[str, str]) -> Mapping[str, str]:
        for name, address in cluster.items():
            parse_name(name)
            check_member_address(address)
        if len(set(cluster.values())) != len(cluster):
            raise ValueError("two members have the same address")
        return cluster

    @field_validator("join")
    @classmethod
    def _are_addresses(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(map(check_address, addresses))

    @field_validator("bootstrap_nodes")
    @classmethod
    def _are_different_nodes(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        if len(set(addresses)) != len(addresses):
            raise ValueError("two nodes have the same address")
        return tuple(map(check_member_address, addresses))

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.cluster and self.join:
            raise ValueError(
                "cluster and join cannot be combined: cluster is for the first members of a new"
                " cluster, join for a node that joins a running cluster"
            )
        if self.cluster and not self.name:
            raise ValueError("name is missing: it says which member of cluster this node is")
        if self.cluster and self.name not in self.cluster:
            raise ValueError(f"{self.name} is not among the members: {', '.join(self.cluster)}")
        if self.cluster and self.advertise and self.advertise != self.cluster[self.name]:
            raise ValueError(
                f"advertise is {self.advertise}, but the cluster knows {self.name} as"
                f" {self.cluster[self.name]}"
            )
        if self.join and not self.address:
            raise ValueError(
                f"listen is {self.listen}, which means all addresses of this machine: to join a"
                " cluster, set advertise to the address at which others reach this node"
            )
        if len(set(self._ports)) < len(self._ports):
            raise ValueError(
                f"listen ({self.listen}), admin_listen ({self.admin_listen or 'none'}) and"
                f" peer_port ({self.peer_port or 'none'}) need different ports"
            )
        if self.election_timeout_ms < 6 * self.tick_ms:
            raise ValueError(
                f"election_timeout_ms ({self.election_timeout_ms}) must be at least 6 tick_ms"
                f" ({self.tick_ms}): a heartbeat takes 2 ticks, and one may be lost"
            )
        if 0 < self.quota_bytes < 2 * self.log_max_bytes:
            raise ValueError(
                f"quota_bytes ({self.quota_bytes}) must be at least twice log_max_bytes"
                f" ({self.log_max_bytes}), or 0: the log alone would reach it"
            )
        MemoryBudget.of(self.memory_bytes)
        self._check_tls()
        self._check_bootstrap()
        self._check_exposure()
        return self

    def _check_exposure(self) -> None:
        if self.requires_credentials and not self.is_tls_required:
            how = (
                'set tls to "required"'
                if self.tls_cert
                else "create certificates with `kvorum certs`, and set tls_ca, tls_cert and tls_key"
            )
            raise ValueError(
                f"listen is {self.listen}, so other machines could read and change all data."
                f" Either {how} (docs/operations/security.md), or accept this with"
                " KVORUM_INSECURE=on or `--insecure on`"
            )

    def _check_bootstrap(self) -> None:
        if self.bootstrap_nodes and (self.name or not self.join):
            raise ValueError(
                "bootstrap_nodes needs join, and no name: the nodes find their cluster at join, and"
                " get their names from it"
            )
        if not self.bootstrap_nodes and (self.bootstrap_access_control or self.bootstrap_snapshot):
            raise ValueError("bootstrap_access_control and bootstrap_snapshot need bootstrap_nodes")
        if self.creation_permit and not self.bootstrap_nodes:
            raise ValueError("creation_permit needs bootstrap_nodes")
        if not self.bootstrap_snapshot and (
            self.bootstrap_first_revision or self.bootstrap_reset_clock
        ):
            raise ValueError(
                "bootstrap_first_revision and bootstrap_reset_clock need bootstrap_snapshot"
            )
        if self.bootstrap_access_control and not self.is_tls_required:
            raise ValueError(
                "bootstrap_access_control needs TLS, because clients only send tokens over TLS: set"
                " tls_cert, tls_key and tls_ca, and do not set tls to off or optional"
            )

    def _check_tls(self) -> None:
        files = {"tls_cert": self.tls_cert, "tls_key": self.tls_key, "tls_ca": self.tls_ca}
        missing = [name for name, path in files.items() if not path]
        if missing and (len(missing) < len(files) or self.tls in ("optional", "required")):
            raise ValueError(f"TLS needs {', '.join(files)}: {missing[0]} is missing")

    @property
    def node_tls(self) -> TLS | None:
        """The TLS files of the node; None without TLS."""
        if self.tls == "off" or not self.tls_cert:
            return None
        return TLS(ca=self.tls_ca, cert=self.tls_cert, key=self.tls_key, port=self.peer_port)

    @property
    def peer_security(self) -> PeerSecurity | None:
        """How to connect to other nodes; None without TLS."""
        tls = self.node_tls
        if tls is None:
            return None
        return PeerSecurity(tls, is_optional=not self.is_tls_required)

    @property
    def is_tls_required(self) -> bool:
        return self.node_tls is not None and self.tls != "optional"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can connect to `listen`."""
        return is_loopback(self.listen)

    @property
    def requires_credentials(self) -> bool:
        """Whether the node enforces access control even if its cluster has not enabled it."""
        return not (self.is_loopback or self.insecure)

    @property
    def _ports(self) -> list[str]:
        """The ports that the node binds."""
        addresses = (self.listen, self.admin_listen, f":{self.peer_port or ''}")
        return [port for port in (address.rpartition(":")[2] for address in addresses) if port]

    @property
    def node_id(self) -> NodeId:
        return parse_name(self.name)

    @property
    def addresses(self) -> dict[NodeId, str]:
        return {parse_name(name): address for name, address in self.cluster.items()}

    @property
    def address(self) -> str:
        """The address at which others reach this node; empty if the settings do not contain it."""
        listen = "" if _is_everywhere(self.listen) else self.listen
        return self.advertise or self.cluster.get(self.name) or listen

    @property
    def cluster_id(self) -> str:
        """The ID of a new cluster with the members in `cluster`. It never changes later.

        All these members compute the same ID. A cluster with other members or another
        `cluster_name` has another ID.
        """
        members = ",".join(f"n{node}={self.addresses[node]}" for node in sorted(self.addresses))
        text = f"{self.cluster_name}/{members}".encode()
        return hashlib.blake2b(text, digest_size=8, person=b"kvorum-cluster").hexdigest()


def parse_name(name: str) -> NodeId:
    """Return the ID of the node with this name: 1 for `n1`. Raises ValueError."""
    if re.fullmatch(_NAME, name) is None:
        raise ValueError(f"{name!r} is not a node name: use an n and a number, such as n1")
    return NodeId(int(name[1:]))


def check_address(address: str) -> str:
    """Return the address. Raises ValueError unless it is a host and a port."""
    match = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+):([0-9]{1,5})", address)
    if match is None or not 0 < int(match[2]) < 65536:
        raise ValueError(f"{address!r} is not an address: use host:port, such as 127.0.0.1:7101")
    return address


def check_member_address(address: str) -> str:
    """Return the address. Raises ValueError unless other nodes could reach a node at it."""
    if _is_everywhere(check_address(address)):
        raise ValueError(
            f"{address!r} means all addresses of a machine, and other nodes cannot connect to it:"
            " use the name or an address of the machine"
        )
    return address


def _is_everywhere(address: str) -> bool:
    """Whether the address means all addresses of a machine, like 0.0.0.0:7100 and [::]:7100."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
