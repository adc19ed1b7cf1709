"""`kvorum node`: combines flags, environment variables and a file into one configuration.

Flags override variables, variables override the file, and the file overrides the defaults
(settings.py). `kvorum_node.config.NodeConfig` defines the defaults and checks the values.
The options come from a generated table, because the help must work without pydantic.
"""

import os
from collections.abc import Callable
from inspect import Parameter, Signature, signature
from itertools import starmap
from pathlib import Path
from typing import Annotated, Final

import typer

from kvorum._programs.cli_base import console
from kvorum.errors import CertificateInvalid, how_to_install
from kvorum_node.commands import settings
from kvorum_node.commands.generated.options import OPTIONS
from kvorum_node.commands.settings import Given, WrongSetting

USAGE: Final = 2
"""The exit status for an invalid command line, environment variable or file."""


_NOT_SETTINGS: Final = frozenset({"config", "check_config", "print_config"})

ConfigOption = Annotated[
    Path | None,
    typer.Option(
        envvar="KVORUM_CONFIG",
        show_envvar=False,
        help="A TOML file with these settings, such as data_dir = ...",
    ),
]
CheckOption = Annotated[
    bool,
    typer.Option("--check-config", help="Only check the settings. The exit status is 0 or 2."),
]
PrintOption = Annotated[
    bool,
    typer.Option("--print-config", help="Only print the settings, in the format for --config."),
]


def _with_settings(command: Callable[..., None]) -> Callable[..., None]:
    """Replace `**_settings` by a parameter for each setting. typer reads this signature."""
    ctx, config, *flags, _ = signature(command).parameters.values()
    name, *options = starmap(_parameter, OPTIONS)
    vars(command)["__signature__"] = Signature([ctx, name, config, *options, *flags])
    return command


def _parameter(setting: str, metavar: str | None, text: str) -> Parameter:
    """Return a parameter that takes any text, because `NodeConfig` checks the values."""
    kind = typer.Argument if setting == "name" else typer.Option
    # The help of the command explains the variables once, instead of for each option.
    info = kind(envvar=settings.variable_of(setting), show_envvar=False, help=text, metavar=metavar)
    annotation = Annotated[str | None, info]
    return Parameter(setting, Parameter.KEYWORD_ONLY, default=None, annotation=annotation)


@_with_settings
def node(
    ctx: typer.Context,
    *,
    config: ConfigOption = None,
    check_config: CheckOption = False,
    print_config: PrintOption = False,
    **_settings: str | None,
) -> None:
    """Run a node until it receives SIGTERM.

    Each option can also be set with an environment variable (KVORUM_DATA_DIR for --data-dir) or in
    the file --config (data_dir). Options override variables, and variables override the file.

    A new data directory needs --cluster or --join. After the first start, it contains the members
    of the cluster.
    """
    try:
        given = settings.collect(ctx, config, _NOT_SETTINGS)
    except WrongSetting as problem:
        console.print_error(str(problem))
        raise typer.Exit(USAGE) from None
    raise typer.Exit(_run(given, check=check_config, show=print_config))


def _run(given: Given, *, check: bool, show: bool) -> int:
    try:
        from pydantic import ValidationError  # noqa: PLC0415 - of the extra `node`

        from kvorum_node.config import NodeConfig  # noqa: PLC0415 - only a node is configured so
    except ModuleNotFoundError as error:
        return _report_missing_package(error)
    known = NodeConfig.model_fields
    problems, warnings = settings.check_variables(os.environ, known)
    try:
        config = NodeConfig.model_validate(given.values)
    except ValidationError as error:
        problems += settings.describe_problems(error, given, known)
        config = None
    for problem in problems:
        console.print_error(problem)
    if problems or config is None:
        return USAGE
    if check or show:
        if config.node_tls is not None:
            from kvorum_node.process.certificates import NodeCertificate  # noqa: PLC0415 - as above

            try:
                certificate = NodeCertificate(config.node_tls, config.address)
            except CertificateInvalid as error:
                console.print_error(str(error))
                return USAGE
            warnings = [*warnings, *filter(None, [certificate.warning])]
        for warning in warnings:
            console.err().print(f"warning: {warning}", soft_wrap=True, markup=False)
        all_settings = config.model_dump(mode="json")
        sound = "the configuration is valid\n"
        shown = settings.render(all_settings, given) if show else sound
        console.write(shown.encode(errors="surrogateescape"))  # a path can have any bytes
        return 0
    try:
        from kvorum_node.process import server  # noqa: PLC0415 - imports all of the node
    except ModuleNotFoundError as error:
        return _report_missing_package(error)
    return server.run(config, warnings)


def _report_missing_package(error: ModuleNotFoundError) -> int:
    if (error.name or "").startswith("kvorum"):
        raise error
    console.print_error(f"a node needs {error.name}: {how_to_install('node')}")
    return USAGE
