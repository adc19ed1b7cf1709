"""Collects the settings of a node, and explains errors in them.

    file       --config FILE, or KVORUM_CONFIG     tick_ms = 50
    variable   overrides the file                  KVORUM_TICK_MS=50
    flag       overrides both                      --tick-ms 50

Rules of this module:

- An error contains the name of the setting, its value, the reason, and where the value was given.
- Unknown names in a file are errors. A KVORUM_ variable whose name resembles a setting is also an
  error, because a typo in a manifest must not go unnoticed. Other unknown KVORUM_ variables cause a
  warning.
- Only `kvorum_node.config` defines the settings.
"""

import difflib
import json
import re
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from kvorum._base.protocol.bounded_input import read_settings_file
from kvorum._base.switches import BLOCKING_SESSIONS_VARIABLE, HELPER_VARIABLE
from kvorum._programs.cli_base import text

if TYPE_CHECKING:
    from pydantic import ValidationError

PREFIX: Final = "KVORUM_"
OTHER_VARIABLES: Final = frozenset(
    {
        BLOCKING_SESSIONS_VARIABLE,
        HELPER_VARIABLE,
        "KVORUM_CERTS_DIR",
        "KVORUM_APPLY_GRACE",
        "KVORUM_APPLY_REVISION",
        "KVORUM_APPLY_REVOKE_UNUSABLE",
        "KVORUM_CLUSTER_BASE_PORT",
        "KVORUM_CLUSTER_DIR",
        "KVORUM_CONFIG",
        "KVORUM_NAMESPACE",
        "KVORUM_TARGET",
        "KVORUM_TLS_SERVER_NAME",
        "KVORUM_TOKEN",
        "KVORUM_TOKEN_FILE",
    }
)
"""Variables of other commands, and the variable for the configuration file."""

_SERVICE_LINK: Final = re.compile(
    r"KVORUM_(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)"
)
"""Kubernetes sets such variables in every container, for each Service of the namespace."""

_SIMILAR: Final = 0.75
_MESSAGES: Final = {
    "missing": "is required",
    "extra_forbidden": "is not a setting of a node",
    "string_type": "must be text in quotes",
    "dict_type": 'must be a table: the line [cluster], and then n1 = "host:port" for each member',
}
"""Replaces messages of pydantic that are hard to understand."""


class WrongSetting(ValueError):
    """A setting that has the wrong format. The message contains its origin."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where and how a setting was given."""

    where: str
    """The name of the variable, the flag or the file."""

    as_given: str
    """The setting with its value, as the user wrote it."""


@dataclass(frozen=True, slots=True)
class Given:
    """The effective value and the origin of each given setting."""

    values: Mapping[str, Any]
    origins: Mapping[str, Origin]


def variable_of(setting: str) -> str:
    return f"{PREFIX}{setting.upper()}"


def flag_of(setting: str) -> str:
    return "NAME" if setting == "name" else f"--{setting.replace('_', '-')}"


def collect(ctx: typer.Context, file: Path | None, not_settings: Collection[str]) -> Given:
    """Collect the settings from the file, the variables and the flags.

    Raises:
        WrongSetting: the file cannot be read, or `cluster` has the wrong format.
    """
    values: dict[str, Any] = {}
    origins: dict[str, Origin] = {}
    if file is not None:
        for setting, value in read_file(file).items():
            origins[setting] = origin = Origin(str(file), f"{file}: {setting} = {_as_toml(value)}")
            values[setting] = _parse(setting, value, origin) if isinstance(value, str) else value
    for setting, given in ctx.params.items():
        if given is None or setting in not_settings:
            continue
        origins[setting] = origin = _origin(ctx, setting, given)
        values[setting] = _parse(setting, given, origin)
    return Given(values, origins)


def _origin(ctx: typer.Context, setting: str, given: str) -> Origin:
    source = ctx.get_parameter_source(setting)
    if source is not None and source.name == "ENVIRONMENT":
        variable = variable_of(setting)
        return Origin(variable, f"{variable}={given}")
    flag = flag_of(setting)
    return Origin(flag, f"{flag} {given}")


def read_file(path: Path) -> dict[str, Any]:
    """Read the settings from a TOML file. `cluster` can be a table that maps names to addresses."""
    try:
        content = text.decode(read_settings_file(path))
        return tomllib.loads(content.replace("\r\n", "\n").replace("\r", "\n"))
    except OSError as error:
        raise WrongSetting(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        line = 1 + error.object.count(b"\n", 0, error.start)
        raise WrongSetting(
            f"{path} is not {error.encoding.upper()} on line {line}: save it in that encoding"
        ) from None
    except ValueError as error:
        raise WrongSetting(f"{path} is not TOML: {error}") from None
    except RecursionError:
        raise WrongSetting(f"{path} has arrays or tables that are nested too deeply") from None


def _parse(setting: str, given: str, origin: Origin) -> Any:
    """Parse the text of a setting. Some settings contain several values."""
    match setting:
        case "cluster":
            return _parse_cluster(given, origin)
        case "join" | "bootstrap_nodes":
            return [address.strip() for address in given.split(",")]
        case _:
            return given.rstrip("\r\n")  # files with variables can have Windows line breaks


def _parse_cluster(given: str, origin: Origin) -> dict[str, str]:
    """Convert `n1=host:port,n2=host:port` to a mapping of names to addresses."""
    members: dict[str, str] = {}
    for item in given.split(","):
        name, separator, address = (part.strip() for part in item.partition("="))
        if not (name and separator and address):
            raise WrongSetting(f"{origin.as_given}: {item!r} is not of the form name=host:port")
        if name in members:
            raise WrongSetting(f"{origin.as_given}: {name} is given twice")
        members[name] = address
    return members


def check_variables(
    environment: Collection[str], settings: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return errors for variables that resemble settings, and warnings for unknown variables."""
    known = {variable_of(setting) for setting in settings}
    problems, warnings = [], []
    for variable in sorted(environment):
        if (
            not variable.startswith(PREFIX)
            or variable in known | OTHER_VARIABLES
            or _SERVICE_LINK.fullmatch(variable)
        ):
            continue
        similar = difflib.get_close_matches(variable, known, n=1, cutoff=_SIMILAR)
        if similar:
            problems.append(f"{variable}: is not a setting of a node; did you mean {similar[0]}?")
        else:
            warnings.append(f"{variable} is not a setting of a node, and is ignored")
    return problems, warnings


def describe_problems(error: ValidationError, given: Given, settings: Collection[str]) -> list[str]:
    """Return one line for each problem."""
    return [_describe(problem, given, settings) for problem in error.errors()]


def _describe(problem: Any, given: Given, settings: Collection[str]) -> str:
    setting = str(problem["loc"][0]) if problem["loc"] else ""
    message = _MESSAGES.get(problem["type"]) or problem["msg"].removeprefix("Value error, ")
    origin = given.origins.get(setting)
    match problem["type"]:
        case "missing":
            return f"{setting}: {message}: {flag_of(setting)}, {variable_of(setting)}, or in a file"
        case "extra_forbidden":
            where = f"{origin.where}: " if origin is not None else ""
            similar = difflib.get_close_matches(setting, settings, n=1, cutoff=0.5)
            hint = f"; did you mean {similar[0]}?" if similar else ""
            return f"{where}{setting}: {message}{hint}"
    if origin is not None:
        return f"{origin.as_given}: {message}"
    return f"{setting}: {message}" if setting else message + _origins_of(message, given)


def _origins_of(message: str, given: Given) -> str:
    """Name the origins of the settings that a message about several settings mentions."""
    named = [
        f"{setting} is from {origin.where}"
        for setting, origin in given.origins.items()
        if re.search(rf"\b{setting}\b", message)
    ]
    return f" ({', '.join(named)})" if named else ""


def render(settings: Mapping[str, Any], given: Given) -> str:
    """Return all settings as a TOML file for `--config`. Comments contain their origins."""
    import tomlkit  # noqa: PLC0415 - of the extra `node`

    document = tomlkit.document()
    document.add(tomlkit.comment("All settings of a node, with the origin of each one."))
    # A TOML table extends to the next table or to the end of the file, so tables must come last.
    for setting in sorted(settings, key=lambda name: isinstance(settings[name], dict)):
        origin = given.origins.get(setting)
        where = "default" if origin is None else origin.where
        if isinstance(settings[setting], dict):
            table = tomlkit.table()
            table.comment(where)
            for name, address in settings[setting].items():
                table.add(name, address)
            document.add(setting, table)
        else:
            item = tomlkit.item(settings[setting])
            document.add(setting, item.comment(where))
    return tomlkit.dumps(document)


def _as_toml(value: Any) -> str:
    """Format a value for a message. Strings, numbers and lists look the same in JSON and TOML."""
    try:
        return json.dumps(value, ensure_ascii=False, default=str)
    except RecursionError, ValueError:  # nested too deeply, or thousands of digits
        return "..."
