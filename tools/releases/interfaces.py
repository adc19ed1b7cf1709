"""Describes the interfaces other than Python's, as lines of a surface.

A function with the parameter `everything` also describes what the manual does not show, such as
hidden options.
"""

import asyncio
import json
import re
import runpy
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import typer.main
import yaml
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto

from kvorum_node.config import NodeConfig
from tools.releases.defaults import default

_PROGRAMS: Final = next(filter(find_spec, ("kvorum._programs", "kvorum._tools")), "kvorum")
"""This file also runs with the packages of releases that have another layout."""
app: Final = import_module(f"{_PROGRAMS}.cli.app").app

VARIABLE: Final = re.compile(r"\bKVORUM_[A-Z_]*[A-Z]\b")

ROUTES: Final = (
    ("node ", "node/**/admin_port.py", r'^ +"(/\w+)": '),
    ("etcd ", "client/**/etcd/server/probes.py", r'case "(/\w+)"'),
    ("etcd /v3/", "client/**/etcd/server/json_api.py", r'^    "([a-z/-]+)": "/?\w+pb\.'),
    ("console ", "client/**/console/app.py", r'Route\("(/\w+)"'),
)
"""The beginning of a line, the files with a table of paths, and the pattern of a path there."""


def commands(*, everything: bool) -> Iterator[str]:
    def describe(path: str, command: Any) -> Iterator[str]:
        yield f"command {path}"
        position = 0
        for one in command.params:
            need = "required" if one.required else "optional"
            if one.param_type_name == "argument":
                position += 1
                yield f"command {path} ({position}) {need}"
                if one.nargs == -1:
                    yield f"command {path} (*)"
                if not one.required:
                    yield from default(f"command {path} ({position})", one.default)
            elif everything or not one.hidden:
                kind = "flag" if one.is_flag else "value"
                for name in one.opts + one.secondary_opts:
                    yield f"command {path} ({name}) {kind} {need}"
                for name in () if one.required else one.opts:
                    yield from default(f"command {path} ({name})", one.default)
        for name, inner in getattr(command, "commands", {}).items():
            if everything or not inner.hidden:
                yield from describe(f"{path} {name}", inner)

    return describe("kvorum", typer.main.get_command(app))


def settings() -> Iterator[str]:
    for name, field in NodeConfig.model_fields.items():
        yield f"setting {name}"
        if not field.is_required():
            yield from default(f"setting {name}", field.default)


def variables(root: Path, manual: str, *, everything: bool) -> Iterator[str]:
    """The environment variables, except for those of the settings."""
    paths = [*root.glob("client/**/*.py"), *root.glob("node/**/*.py")]
    names = {name for path in paths for name in VARIABLE.findall(path.read_text("utf-8"))}
    of_settings = {f"KVORUM_{name.upper()}" for name in NodeConfig.model_fields}
    documented = (names & set(VARIABLE.findall(manual))) - of_settings
    return (f"variable {name}" for name in (names | of_settings if everything else documented))


def metrics(root: Path) -> Iterator[str]:
    page = asyncio.run(_generator(root, "metrics_reference", "render")())
    rows = re.findall(
        r"^\| `(\w+)` \| (counter|gauge|histogram|summary|info) \|(.*?)\|", page, re.M
    )
    for name, kind, labels in rows:
        yield f"metric {name} {kind}"
        yield from (f"metric {name} label {label}" for label in re.findall(r"\w+", labels))


def routes(root: Path) -> Iterator[str]:
    """The HTTP paths for programs. The pages of the console are for people, and may change."""
    for server, files, pattern in ROUTES:
        for path in root.glob(files):
            found = re.findall(pattern, path.read_text("utf-8"), re.M)
            yield from (f"route {server}{route}" for route in found)


def protocol(root: Path) -> Iterator[str]:
    for path in root.glob("proto/**/kvorumpb/*/*_pb2.py"):
        module = import_module(f"kvorumpb.{path.parent.name}.{path.stem}")
        file = FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
        yield from _types(file.package, file.message_type, file.enum_type)
        for service in file.service:
            for one in service.method:
                request = "stream " * one.client_streaming + one.input_type[1:]
                response = "stream " * one.server_streaming + one.output_type[1:]
                yield f"rpc {file.package}.{service.name}/{one.name} {request} -> {response}"


def _types(scope: str, messages: Any, enums: Any) -> Iterator[str]:
    for enum in enums:
        yield from (f"enum {scope}.{enum.name}.{one.name} = {one.number}" for one in enum.value)
    for message in messages:
        name = f"{scope}.{message.name}"
        for one in message.field:
            scalar = FieldDescriptorProto.Type.Name(one.type).removeprefix("TYPE_").lower()
            label = "repeated " * (one.label == one.LABEL_REPEATED)
            yield f"field {name}.{one.name} = {one.number} {label}{one.type_name[1:] or scalar}"
        yield from _types(name, message.nested_type, message.enum_type)


def chart(root: Path) -> Iterator[str]:
    """The values that the schema accepts. `*` stands for an item, or for a name of the user."""

    def describe(path: str, schema: Any) -> Iterator[str]:
        if isinstance(schema, dict):
            for name, inner in schema.get("properties", {}).items():
                yield f"chart {path}{name}"
                yield from describe(f"{path}{name}.", inner)
            for part in ("items", "additionalProperties"):
                yield from describe(f"{path}*.", schema.get(part))

    return describe("", json.loads(_generator(root, "chart", "render_schema")()))


def chart_defaults(root: Path) -> Iterator[str]:
    def describe(path: str, value: Any) -> Iterator[str]:
        if isinstance(value, dict):
            for name, inner in value.items():
                yield from describe(f"{path}.{name}" if path else name, inner)
        else:
            yield f"default chart {path} = {json.dumps(value)}"

    for path in root.glob("deploy/helm/kvorum/values.yaml"):
        yield from describe("", yaml.safe_load(path.read_text("utf-8")))


def typescript(root: Path) -> Iterator[str]:
    """The exports of index.ts. A class is a value and a type, so it must not become a mere type."""
    for path in root.glob("*/typescript/src/index.ts"):
        text = re.sub(r"//.*", "", path.read_text("utf-8"))
        lists = re.findall(r"\bexport (type )?\{(.*?)\}", text, re.S)
        if len(lists) != len(re.findall(r"\bexport\b", text)):
            raise ValueError(f"{path} must list its names, in the form `export {{ ... }} from`")
        for only_types, names in lists:
            for words in filter(None, map(str.split, names.split(","))):
                yield f"typescript {words[-1]}"
                if not only_types and words[0] != "type":
                    yield f"typescript {words[-1]} value"


def _generator(root: Path, name: str, function: str) -> Any:
    return runpy.run_path(str(root / f"tools/generate/{name}.py"))[function]
