"""Calculates the command and the environment with which the kubelet starts a container.

Rules of the kubelet: `envFrom` comes before `env`. `$(NAME)` in a value refers to a variable that
is defined before it, and in `args` to any variable. A reference to an undefined variable is an
error here. `command` replaces the ENTRYPOINT of the image, and `args` its CMD.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final
from unittest.mock import patch

import typer.main

from kvorum._programs.cli.app import app
from kvorum_node.config import NodeConfig
from kvorum_node.process import server
from tests.support.command_line import kvorum
from tests.support.deploy.manifests import Object, find

ENTRYPOINT: Final = "kvorum"
"""The ENTRYPOINT of the image. tests/deploy/test_container.py checks it."""

UNITS: Final = {"": 1, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}


@dataclass(frozen=True)
class Started:
    """The command and the environment of a container."""

    command: list[str]
    environment: dict[str, str]


def started(
    objects: list[Object],
    container: Object,
    *,
    pod: str,
    namespace: str = "default",
    machine: str = "machine",
    secrets: Mapping[str, Mapping[str, str]] | None = None,
) -> Started:
    """The command and the environment of a container in the pod with this name."""
    fields = {
        "metadata.name": pod,
        "metadata.namespace": namespace,
        "spec.nodeName": machine,
        "metadata.labels['topology.kubernetes.io/zone']": "",  # as before Kubernetes 1.35
    }
    variables: dict[str, str] = {}
    for source in container.get("envFrom", ()):
        variables |= find(objects, "ConfigMap", source["configMapRef"]["name"])["data"]
    for variable in container.get("env", ()):
        match variable.get("valueFrom"):
            case None:
                value = _expand(variable["value"], variables)
            case {"fieldRef": {"fieldPath": path}}:
                value = fields[path]
            case {"resourceFieldRef": {"resource": "limits.memory"}}:
                value = str(quantity(container["resources"]["limits"]["memory"]))
            case {"configMapKeyRef": {"name": name, "key": key}}:
                value = find(objects, "ConfigMap", name)["data"].get(key)
            case {"secretKeyRef": {"name": name, "key": key, "optional": True}}:
                value = (secrets or {}).get(name, {}).get(key)
            case _:
                raise AssertionError(f"{variable} is not supported")
        if value is not None:
            variables[variable["name"]] = value
    command = [*container.get("command", [ENTRYPOINT]), *container.get("args", [])]
    return Started([_expand(word, variables) for word in command], variables)


def node_settings(start: Started) -> NodeConfig:
    """The settings that `kvorum node` reads from these arguments and variables.

    Raises:
        ValueError: `kvorum node` refuses them.
    """
    if start.command[:2] != [ENTRYPOINT, "node"]:
        raise ValueError(f"{start.command} starts no node")
    with patch.object(server, "run", return_value=0) as run:
        ran = kvorum(*start.command[1:], env=start.environment)
    if ran.status != 0:
        raise ValueError(ran.err.strip())
    config = run.call_args.args[0]
    assert isinstance(config, NodeConfig)
    return config


@cache
def read_variables() -> frozenset[str]:
    """The variables that kvorum reads: the settings of a node, and those of all commands."""
    root = typer.main.get_command(app)
    assert isinstance(root, typer.core.TyperGroup)
    settings = {str(option.envvar) for option in root.commands["node"].params if option.envvar}
    return frozenset({*settings, "KVORUM_TARGET", "KVORUM_TOKEN", "KVORUM_TOKEN_FILE"})


def quantity(text: str) -> int:
    """Convert a quantity such as `4Gi` to a number of bytes."""
    match = re.fullmatch(r"([0-9]+)(Ki|Mi|Gi|Ti|)", text)
    assert match is not None, f"{text!r} is no whole number of bytes"
    return int(match[1]) * UNITS[match[2]]


def _expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables[match[1]] if match[1] else "$", text)
