"""The command line, `kvorum`. Each group of commands in `--help` has its own package.

    entry_point.py  `main`
    quick_get.py    `kvorum get KEY` for scripts
    commands.py     the table of all commands
    app.py          the root command with all of them
    cluster/        "A cluster on this machine"
    data/           "Data"
    nodes/          "Running nodes". The commands that run a node or change its data directory are
                    in kvorum_node/commands/
    security/       "Security"

Exit statuses: 0 success, 1 failure (with one line `error: ...` on stderr), 2 wrong usage, 130
interrupted, 143 terminated.

Rules of this package:

- A group imports the library, but no other group. Options, output and connections that several
  groups need are in kvorum/_programs/cli_base/.
- A command imports slow modules (grpc, psutil, rocksdict) inside its functions. This keeps
  `kvorum --help` fast.
"""

from kvorum._programs.cli.entry_point import main

__all__ = ["main"]
