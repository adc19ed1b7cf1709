"""The table of all commands. A command is imported only if it may be needed.

Importing and describing all commands would take longer than most of them run.
"""

from collections.abc import Sequence
from importlib import import_module
from typing import Final

import typer

from kvorum._programs.cli_base import root

_PANELS: Final = {
    "A cluster on this machine": {"cluster": "cluster.commands:app"},
    "Data": {
        "get": "data.reading:get",
        "put": "data.writing:put",
        "delete": "data.delete:delete",
        "list": "data.reading:list_",
        "history": "data.reading:history",
        "deletions": "data.deletions:deletions",
        "add": "data.writing:add",
        "watch": "data.watch:watch",
        "status": "data.status:status",
        "usage": "data.usage:usage",
        "set": "data.writing:put",
        "ttl": "data.expiry:ttl",
        "touch": "data.expiry:touch",
        "persist": "data.expiry:persist",
        "import": "data.transfer:import_",
        "export": "data.transfer:export",
        "shell": "data.shell:shell",
        "console": "data.web_console:web_console",
    },
    "Patterns": {
        "queue": "patterns.work:app",
        "stream": "patterns.stream:app",
        "flag": "patterns.flag:app",
        "lock": "patterns.lock:app",
        "rate-limit": "patterns.rate_limit:app",
        "session": "patterns.session:app",
        "cache": "patterns.cache:app",
        "collection": "patterns.collection:app",
    },
    "Running nodes": {
        "node": "nodes.node_commands:node",
        "init": "nodes.node_commands:init",
        "etcd": "nodes.etcd_gateway:etcd",
        "member": "nodes.member:app",
        "namespace": "nodes.namespace:app",
        "apply": "nodes.apply:apply",
        "snapshot": "nodes.snapshot:app",
        "top": "nodes.top:top",
        "verify": "nodes.verify:verify",
        "compact": "nodes.compact:compact",
        "recover": "nodes.node_commands:recover",
    },
    "Security": {
        "certs": "security.certs:app",
        "auth": "security.access:auth",
        "role": "security.access:role",
        "user": "security.access:user",
        "token": "security.access:token",
    },
}
"""The panels of `--help`. Each command is `module:name` of a function or of a group of commands."""

_HELP: Final = {"set": "The same as put."}


def app_for(arguments: Sequence[str] = ()) -> typer.Typer:
    """The root command, with the command that the arguments begin with.

    Help, completion, the suggestions for an unknown command and `kvorum shell` get all commands.
    """
    names = {name for commands in _PANELS.values() for name in commands}
    wanted = (names - {"shell"}).intersection(arguments[:1]) or names
    app = root.new_app()
    if list(arguments) == ["--version"]:
        return app
    for panel, commands in _PANELS.items():
        for name in filter(wanted.__contains__, commands):
            module, _, attribute = commands[name].partition(":")
            command = getattr(import_module(f"kvorum._programs.cli.{module}"), attribute)
            if isinstance(command, typer.Typer):
                app.add_typer(command, name=name, rich_help_panel=panel)
            else:
                app.command(name, rich_help_panel=panel, help=_HELP.get(name))(command)
    return app
