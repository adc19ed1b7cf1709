"""Parses the target of `open`.

    memory:                          Memory
    ./data, /data, ~/data, a Path    Directory
    kvorum://h1:7100,h2,[::1]:7100   Cluster; the default port is 7100
    kvorum://h1,h2/shop              Cluster with a namespace, or a partition: /cache/3
    h1:7100,h2                       Cluster without the scheme

Everything else raises `InvalidTarget`, and the message says what is wrong.

Rule: an address must never be mistaken for the name of a directory. Otherwise a program for a
cluster would write to an empty store on its own disk, without an error. A text is therefore a
directory only if it begins like a path, or if it names an existing one and has no sign of an
address.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from kvorum._base.protocol.namespaces import DEFAULT, split_reference
from kvorum.errors import InvalidArgument, InvalidTarget

DEFAULT_PORT = 7100

_ADDRESSES = re.compile(
    r"""
    (localhost | \d{1,3}(\.\d{1,3}){3} | \[[0-9A-Fa-f:.]+\]) ([:,/].*)?  # names a machine
    | [^/]*,.*                                                            # several
    | [^/]+:\d+(/.*)?                                                     # host:port
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches targets without a scheme that are addresses and not a directory."""

_PATH = re.compile(r"[/\\~]|\.\.?([/\\]|\Z)|[A-Za-z]:[/\\]")
"""Matches the beginning of a path, also on Windows."""

_WRAPPED = re.compile(r"""[\s\ufeff"'`\u2018\u201c]|.*://""", re.DOTALL)
"""Matches what a file of variables can leave before a target, such as quotes or the name."""

_MEMORY = re.compile(r":?memory:?|:mem:", re.IGNORECASE)
"""The spellings of "memory:" in other libraries."""


@dataclass(frozen=True, slots=True)
class Memory:
    def __str__(self) -> str:
        return "memory:"


@dataclass(frozen=True, slots=True)
class Directory:
    path: Path

    def __str__(self) -> str:
        return str(self.path)


@dataclass(frozen=True, slots=True)
class Cluster:
    addresses: tuple[str, ...]
    """host:port of each node, in the given order, without duplicates."""
    namespace: str = ""
    """The path of the target without its slash. Empty if there is none."""

    def __str__(self) -> str:
        path = f"/{self.namespace}" if self.namespace else ""
        return f"kvorum://{','.join(self.addresses)}{path}"


type Target = Memory | Directory | Cluster


def parse_target(target: str | os.PathLike[str]) -> Target:
    """Return the kind of store that the target names, or raise `InvalidTarget`."""
    if isinstance(target, os.PathLike):
        return _parse_directory(Path(target))
    if not isinstance(target, str):
        raise InvalidTarget(
            f"a target must be a str or a path, not {type(target).__name__}: "
            'give "memory:", a directory, or "kvorum://host:port,..."'
        )
    if not target:
        raise InvalidTarget(
            'the target is empty: give "memory:", a directory, or "kvorum://host:port,..."'
        )
    target = target.rstrip("\r\n")  # from a variable that was read from a file
    if target == "memory:":
        return Memory()
    if target.startswith("memory:"):
        raise InvalidTarget('nothing may follow "memory:": a memory store has no name')
    if target.startswith("kvorum://"):
        return _parse_cluster(target.removeprefix("kvorum://"))
    if target.startswith("kvorum:"):
        raise InvalidTarget(f'{target!r} lacks the "//" of "kvorum://host:port,..."')
    if scheme := re.match(r"[A-Za-z][A-Za-z0-9+.-]*(?=://)", target):
        raise InvalidTarget(
            f'unknown scheme {scheme[0]!r}: give "memory:", a directory, or "kvorum://host:port,..."'
        )
    if "\0" in target:
        raise InvalidTarget("a directory name cannot contain a null character")
    if _MEMORY.fullmatch(target):
        raise InvalidTarget(
            f'{target!r} is ambiguous: give "memory:" for a store in memory,'
            f' or "./{target}" for a directory'
        )
    if not _PATH.match(target):
        return _parse_unmarked(target)
    path = Path(target)
    is_literal = target.startswith(".") and str(path).startswith("~")  # Path drops "./".
    return _parse_directory(path.absolute() if is_literal else path)


def _parse_unmarked(target: str) -> Cluster | Directory:
    """Parse a text that begins with neither a scheme nor the sign of a path."""
    shown = "the target" if "@" in target else repr(target)  # It can contain a password.
    if _ADDRESSES.fullmatch(bare := target.strip()) and not _WRAPPED.match(bare):
        return _parse_addresses(bare)
    if _WRAPPED.match(target):
        raise InvalidTarget(
            f'{shown} begins with a quote, a space or other text: give only "kvorum://host:port,..."'
            " or the path of a directory. Some files of variables keep the quotes around a value"
        )
    if not os.path.exists(target):  # noqa: PTH110 - Path.exists raises for a long text
        name = "..." if "@" in target else target
        raise InvalidTarget(
            f'{shown} is ambiguous: give "kvorum://{name}" for a cluster, or "./{name}" for a new'
            " directory"
        )
    return Directory(Path(target))


def _parse_directory(path: Path) -> Directory:
    """Expand a tilde at the beginning. A store that ignored it must not be left behind."""
    if "kvorum:" in path.parts and not os.path.exists(path):  # noqa: PTH110 - as above
        raise InvalidTarget('the path contains "kvorum:": give the target of a cluster as a str')
    if not str(path).startswith("~"):
        return Directory(path)
    if os.path.exists(path):  # noqa: PTH110 - as above
        raise InvalidTarget(
            f"{str(path)!r} is ambiguous, because the working directory has a folder"
            f" {path.parts[0]!r}: give {str(path.absolute())!r} for the store there, or move it to"
            " the home directory"
        )
    try:
        return Directory(path.expanduser())
    except RuntimeError:
        raise InvalidTarget(f"{path.parts[0]!r} names no home directory") from None


def split_namespace(target: Target, namespace: str | None) -> tuple[Target, str]:
    """Return the target without its path, and the namespace that it or the argument names.

    Raises InvalidArgument if the name is not valid, or if they name different namespaces.
    """
    in_path = ""
    if isinstance(target, Cluster):
        target, in_path = Cluster(target.addresses), target.namespace
    if namespace is None:
        return target, in_path or DEFAULT
    split_reference(namespace)
    if in_path not in ("", namespace):
        raise InvalidTarget(
            f"the target names the namespace {in_path!r}, but `namespace` is {namespace!r}: give"
            " only one of them"
        )
    return target, namespace


def _parse_addresses(target: str) -> Cluster:
    """Parse a target that has no scheme and looks like addresses."""
    if os.path.exists(target):  # noqa: PTH110 - Path.exists raises for a long list of hosts
        raise InvalidTarget(
            f"{target!r} is ambiguous, because a directory has that name: give"
            f' "kvorum://{target}" for the cluster, or "./{target}" for the directory'
        )
    try:
        cluster = _parse_cluster(target)
    except InvalidTarget as error:
        raise InvalidTarget(f"{error}; a directory needs ./ before its name") from None
    if cluster.namespace:
        raise InvalidTarget(
            f'{target!r} is ambiguous: give "kvorum://{target}" for a namespace of the cluster;'
            " a directory needs ./ before its name"
        )
    return cluster


def _parse_cluster(rest: str) -> Cluster:
    # The text before an "@" can be a password, so no message contains it.
    if "@" in rest:
        raise InvalidTarget("a kvorum:// target has no user or password: remove what ends in '@'")
    for mark, what in (("?", "query"), ("#", "fragment")):
        if mark in rest:
            raise InvalidTarget(
                f"a kvorum:// target has no {what}: remove {rest[rest.index(mark) :]!r}"
            )
    hosts, _, namespace = rest.partition("/")
    if not hosts:
        raise InvalidTarget('"kvorum://" names no host: give "kvorum://host:port,..."')
    addresses = tuple(dict.fromkeys(_parse_address(part) for part in hosts.split(",")))
    if namespace:
        try:
            split_reference(namespace)
        except InvalidArgument as error:
            raise InvalidTarget(f"the path of a kvorum:// target is a namespace: {error}") from None
    return Cluster(addresses, namespace)


def _parse_address(text: str) -> str:
    """Parse `host`, `host:port`, `[IPv6]` or `[IPv6]:port`. Returns host:port."""
    if not text:
        raise InvalidTarget("the host list has an empty entry: look for a stray comma")
    if text.startswith("["):
        if "]" not in text:
            raise InvalidTarget(f"{text!r} has '[' without ']'")
        host, _, after = text.partition("]")
        host += "]"
        if after and not after.startswith(":"):
            raise InvalidTarget(f"{text!r} has {after!r} after ']' where only ':port' is allowed")
        separator, port = after[:1], after[1:]
        valid = re.fullmatch(r"\[[0-9A-Fa-f:.]+(%[\w.-]+)?\]", host)
    else:
        if text.count(":") > 1:
            raise InvalidTarget(f"{text!r} has several ':': write an IPv6 address as [address]")
        host, separator, port = text.partition(":")
        valid = re.fullmatch(r"[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_.])?", host)
    if not host:
        raise InvalidTarget(f"{text!r} has no host before its port")
    if not valid:
        raise InvalidTarget(f"{host!r} is not a host name or an address")
    return f"{host}:{_parse_port(port, text) if separator else DEFAULT_PORT}"


def _parse_port(port: str, text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", port) or not 1 <= int(port) <= 65535:
        raise InvalidTarget(f"{text!r} has the port {port!r}: a port is a number from 1 to 65535")
    return int(port)
