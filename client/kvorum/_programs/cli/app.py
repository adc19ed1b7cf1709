"""The root command with all commands, for programs that inspect it or run it in their process."""

from kvorum._programs.cli.commands import app_for

app = app_for()
