"""Checks which package may import which (architecture/index.md).

All imports count, also those inside functions and those for type checkers.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from inspect import ismodule
from pathlib import Path

import pytest

from tests.support.sources import (
    CLIENT,
    NODE,
    ROOT,
    imports,
    is_under,
    offenders,
    sources,
    statements,
    tree_of,
)

pytestmark = pytest.mark.slow  # `make check` runs this file.

NODE_LAYERS = (
    "unknown_fields",
    "raft",
    "stats",
    "load",
    "pacing",
    "budget",
    "background",
    "listeners",
    "problems",
    "storage",
    "machine",
    "prefetch",
    "validation",
    "access",
    "watches",
    "group",
    "requests",
    "namespaces",
    "health",
    "peers",
    "config",
    "replica",
    "node",
    "observability",
    "embedded",
    "services",
    "sharing",
    "bootstrap",
    "process",
    "commands",
    "__init__",
)
"""The modules and packages of node/kvorum_node. Each one imports only from those before it."""

CLIENT_LAYERS = (
    "limits",
    "errors",
    "units",
    "_base.platform",
    "_base",
    "_base.protocol",
    "_base.security",
    "_base.network",
    "_base.threads",
    "entry",
    "keys",
    "_transport.session",
    "_transport",
    "durations",
    "codecs",
    "model",
    "watching",
    "_calls",
    "kv",
    "_blocking",
    "atomic",
    "transaction",
    "namespaces",
    "leases",
    "sync",
    "toolkit",
    "opening",
    "__init__",
    "patterns",
    "integrations",
    "_programs",
    "_programs.advice",
    "_programs.admin",
    "_programs.monitoring",
    "_programs.json_lines",
    "_programs.console",
    "_programs.etcd",
    "_programs.local_cluster",
    "_programs.cli_base",
    "_programs.importer",
    "_programs.apply",
    "_programs.cli",
    "testing",
    "__main__",
)
"""The same for client/kvorum. `__init__` stands for names such as `kvorum.KV`."""


BASE = set(CLIENT_LAYERS[: CLIENT_LAYERS.index("_base.threads")])
"""The layers that client and node share."""


def layer_name(parts: Sequence[str]) -> str:
    """The layer of the module with these parts of a name, after the name of its root package."""
    subpackage = ".".join(parts[:2])
    return subpackage if subpackage in CLIENT_LAYERS else parts[0]


def imported_layers(path: Path, package: str, layers: tuple[str, ...]) -> set[str]:
    """The layers of `package` from which a file imports."""
    modules = [module.split(".") for module in imports(path)]
    names = {layer_name(parts[1:]) for parts in modules if parts[0] == package and len(parts) > 1}
    may_import_it = re.search(rf"\bimport\b.*\b{package}\b", path.read_text(encoding="utf-8"))
    if may_import_it and any(
        isinstance(node, ast.Import) and package in (alias.name for alias in node.names)
        for node in statements(tree_of(path))
    ):
        names.add("__init__")
    return {name if name in layers else "__init__" for name in names}


@pytest.mark.parametrize(
    ("package", "layers"), [(NODE, NODE_LAYERS), (CLIENT, CLIENT_LAYERS)], ids=["node", "client"]
)
def test_a_module_imports_only_from_lower_layers(package: Path, layers: tuple[str, ...]) -> None:
    """With cyclic imports, no package could be understood without the others."""
    layer_of = {
        path: layer_name(path.relative_to(package).with_suffix("").parts)
        for path in sources(package)
    }
    assert set(layer_of.values()) == set(layers)
    upward = {
        f"{path.relative_to(ROOT)} imports {imported}"
        for path, layer in layer_of.items()
        for imported in imported_layers(path, package.name, layers)
        if layers.index(imported) > layers.index(layer)
    }
    assert upward == set()


def test_a_name_without_an_underscore_is_in_the_manual() -> None:
    """A reader can then tell from a path whether programs may import it."""
    manual = "\n".join(page.read_text("utf-8") for page in (ROOT / "docs").rglob("*.md"))
    names = {path.relative_to(CLIENT).with_suffix("").parts[0] for path in sources(CLIENT)}
    public = {name for name in names if not name.startswith("_")}
    assert public - set(re.findall(r"\bkvorum\.(\w+)", manual)) == set()
    assert [path.name for path in CLIENT.glob("toolkit/[!_]*.py")] == []


def test_the_node_imports_only_the_base_from_the_client() -> None:
    """Two of its packages use more.

    The commands use the options and the output of the command line. The services use the session
    of a client, on which a follower forwards calls.
    """
    shared = ["console", "durations", "options", "paths", "root", "snapshot_view", "text"]
    allowed = {f"kvorum.{layer}" for layer in BASE}
    also = {
        "commands": {f"kvorum._programs.cli_base.{name}" for name in shared},
        "services": {"kvorum._transport.session"},
    }
    wrong = {
        f"{path.relative_to(NODE)} imports {module}"
        for path in sources(NODE)
        for module in imports(path)
        if is_under(module, "kvorum")
        and module not in ("kvorum", "kvorum._programs.cli_base")  # the imported names are checked
        and not any(
            is_under(module, package)
            for package in allowed | also.get(path.relative_to(NODE).parts[0], set())
        )
    }
    assert wrong == set()
    whole = [
        str(path.relative_to(NODE))
        for path in sources(NODE)
        if "__init__" in imported_layers(path, "kvorum", CLIENT_LAYERS)
    ]
    assert whole == []


def test_the_client_imports_the_node_only_for_embedded_stores_and_its_commands() -> None:
    """Programs that connect to a cluster then do not need RocksDB."""
    importing = {path for path in sources(CLIENT) if offenders([path], "kvorum_node")}
    names = (
        "embedded/backend",
        "embedded/node_thread",
        "embedded/opening",
        "shared_directory/guest",
    )
    backends = {CLIENT / f"_transport/{name}.py" for name in names}
    commands = {
        CLIENT / "_programs/cli/nodes/node_commands.py",
        CLIENT / "_programs/cli/data/directory_status.py",
    }
    assert importing == backends | commands


def test_only_a_guest_builds_on_the_backend_of_a_cluster() -> None:
    """What all kinds of stores share, such as the states of a call, is directly in _transport/."""
    packages = ("cluster", "shared_directory")
    paths = [path for path in sources(CLIENT / "_transport") if path.parent.name not in packages]
    assert offenders(paths, "kvorum._transport.cluster") == []


PUBLIC = (
    "kvorum",
    "kvorum.atomic",
    "kvorum.codecs",
    "kvorum.durations",
    "kvorum.entry",
    "kvorum.errors",
    "kvorum.keys",
    "kvorum.kv",
    "kvorum.leases",
    "kvorum.limits",
    "kvorum.model",
    "kvorum.namespaces",
    "kvorum.sync",
    "kvorum.toolkit",
    "kvorum.transaction",
    "kvorum.units",
    "kvorum.watching",
)
"""The public modules on which patterns and integrations are built."""


@cache
def public_api() -> set[str]:
    """The public modules, and for each its `__all__`, or else the names that it does not import."""
    api = set(PUBLIC)
    for name in PUBLIC:
        module = import_module(name)
        imported = {found.rpartition(".")[2] for found in imports(Path(str(module.__file__)))}
        own = [member for member in vars(module).keys() - imported if not member.startswith("_")]
        api |= {
            f"{name}.{member}"
            for member in getattr(module, "__all__", own)
            if not ismodule(getattr(module, member))
        }
    return api


def imports_outside_the_api(path: Path) -> set[str]:
    """What a file imports besides the public API, patterns, and the allowed libraries."""
    return {
        name
        for name in imports(path)
        if name not in public_api()
        and not is_under(name, "kvorum.patterns")
        and not is_under(name, "kvorum._base.lazy_names")  # must not load the toolkit
        and name.partition(".")[0] not in {*sys.stdlib_module_names, "cronsim", "watchfiles"}
    }


def test_the_toolkit_is_frozen() -> None:
    """Each of its names is promised forever. Leave a new helper out of `__all__`."""
    assert len(import_module("kvorum.toolkit").__all__) == 62


def test_patterns_use_only_the_public_api_and_the_private_toolkit() -> None:
    """One package then shows everything that patterns get from the inner packages."""
    paths = sources(CLIENT / "patterns")
    private = {
        f"{path.relative_to(ROOT)} imports {name}"
        for path in paths
        for name in imports_outside_the_api(path)
        if not is_under(name, "kvorum.toolkit")
    }
    assert private == set()
    wrong = [
        f"{path.relative_to(ROOT)}: {node.value.id}.{node.attr}"
        for path in paths
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.startswith("__")
        and isinstance(node.value, ast.Name)
        and node.value.id in ("kv", "txn", "store", "atomic", "toolkit", "KV")
    ]
    assert wrong == []


def test_integrations_use_the_public_api_where_it_exists() -> None:
    exceptions = {
        # Telemetry records every call of a store.
        "opentelemetry.py": ("kvorum._transport.namespace", "kvorumpb"),
        # The option `circuit_breaker` of a store has the same implementation.
        "_circuit_breaker.py": ("kvorum._transport.circuit_breaker",),
    }
    annotations = {
        "kvorum._base.security",
        "kvorum._base.security.TLS",
        "kvorum._base.security.TokenSource",
    }
    for path in sources(CLIENT / "integrations"):
        allowed = ("kvorum.integrations", "kvorum.toolkit", *exceptions.get(path.name, ()))
        private = {
            name
            for name in imports_outside_the_api(path) - annotations
            if name.startswith(("kvorum", "grpc", "google"))
            and not any(is_under(name, package) for package in allowed)
        }
        assert private == set(), path


def test_the_console_uses_only_the_public_api() -> None:
    """It is a client like any other program, so it cannot bypass a permission."""
    packages = ("console", "advice", "admin", "monitoring", "json_lines")
    without_calls = "kvorum._base.task_groups"  # It uses only asyncio.
    allowed = (*(f"kvorum._programs.{name}" for name in packages), without_calls)
    private = {
        f"{path.relative_to(ROOT)} imports {name}"
        for path in sources(CLIENT / "_programs/console")
        for name in imports_outside_the_api(path)
        if name.startswith(("kvorum", "grpc", "google"))
        and not any(is_under(name, package) for package in allowed)
    }
    assert private == set()
    assert offenders(sources(CLIENT / "_programs/console"), "pickle", "marshal", "shelve") == []


def test_the_services_of_the_etcd_gateway_use_only_the_public_api() -> None:
    """They cannot bypass a permission, and work with every target and every transport."""
    allowed = ("kvorum._programs.etcd", "kvorumpb.etcd", "google.protobuf")
    private = {
        f"{path.relative_to(ROOT)} imports {name}"
        for path in CLIENT.glob("_programs/etcd/*.py")
        for name in imports_outside_the_api(path)
        if is_under(name, "kvorum._programs.etcd.server")
        or not any(is_under(name, package) for package in allowed)
    }
    assert private == set()


def test_a_group_of_commands_imports_no_other_group() -> None:
    """Code that two groups need belongs to cli_base/."""
    packages = {path.parent.name for path in CLIENT.glob("_programs/cli/*/__init__.py")}
    assert packages == {"cluster", "data", "nodes", "patterns", "security"}
    for package in packages:
        names = {"app", "commands", *packages} - {package}
        others = [f"kvorum._programs.cli.{name}" for name in names]
        assert offenders(sources(CLIENT / "_programs/cli" / package), *others) == []


def test_what_commands_of_the_node_use_from_the_command_line_needs_only_the_base() -> None:
    """Otherwise the node would depend on the rest of the client through these modules."""
    only_for_clients = (
        *("completion", "following", "infer_value", "membership", "namespace_option"),
        *("namespace_view", "node_view", "part_file", "partitions", "store", "transfer_view"),
    )
    paths = [
        path for path in sources(CLIENT / "_programs/cli_base") if path.stem not in only_for_clients
    ]
    assert (
        offenders(paths, *(f"kvorum._programs.cli_base.{name}" for name in only_for_clients)) == []
    )
    for path in paths:
        assert imported_layers(path, "kvorum", CLIENT_LAYERS) <= {
            "_programs.cli_base",
            "_programs.advice",
            *BASE,
        }, path


def test_the_local_cluster_does_not_use_the_terminal() -> None:
    """It also runs inside the tests of users, through the pytest plugin."""
    paths = sources(CLIENT / "_programs/local_cluster", CLIENT / "testing")
    assert offenders(paths, "rich", "typer", "sys.stdout", "sys.stderr") == []
    printing = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in paths
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.Name | ast.Attribute)
        and ast.unparse(node) in ("print", "sys.stdout", "sys.stderr")
    ]
    assert printing == []


def test_importing_the_client_brings_neither_the_network_nor_the_node() -> None:
    code = (
        "import sys, kvorum; "
        "heavy = ('grpc', 'kvorum_node', 'rocksdict', 'typer', 'rich'); "
        "print([name for name in heavy if name in sys.modules])"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.strip() == "[]"
