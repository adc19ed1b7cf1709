"""`main` prepares the process, runs a command, and turns signals into exit statuses."""

import gc
import os
import signal
import sys
from contextlib import AbstractContextManager, nullcontext
from io import TextIOWrapper

TERMINATED = 128 + signal.SIGTERM
"""The exit status that shells report for a process that was ended by SIGTERM."""


def main() -> None:
    """The entry point of the `kvorum` command."""
    # By default, gRPC prints its own lines to stderr, between the output of a command or the JSON
    # log of a node. Errors contain the same information. gRPC reads this variable at import.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # Imports create many objects but hardly any garbage. A node uses the same threshold.
    gc.set_threshold(10_000)
    is_node = sys.argv[1:2] == ["node"]
    signals: list[int] = []

    def terminate(number: int, _: object) -> None:
        """Raise KeyboardInterrupt like Ctrl-C, because every command handles it."""
        signals.append(number)
        if is_node or signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            sys.exit(0 if is_node else TERMINATED)
        signal.raise_signal(signal.SIGINT)

    # The first process of a container ignores SIGTERM unless it has a handler. A node replaces this
    # handler when it is able to shut down in an orderly way.
    signal.signal(signal.SIGTERM, terminate)
    if isinstance(sys.stdout, TextIOWrapper):
        # Escape characters that the terminal or the locale cannot display, instead of failing.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        # The imports are inside the `try` block because the user can press Ctrl-C during them.
        from kvorum._base.platform.pipes import convert_output_errors  # noqa: PLC0415 - see above

        convert_output_errors()
        if sys.argv[1:2] == ["get"]:
            # This command is short. Collections, also those at the exit, would only slow it down.
            gc.disable()
            from kvorum._programs.cli import quick_get  # noqa: PLC0415 - see above

            if (status := quick_get.run(sys.argv[2:])) is not None:
                gc.freeze()
                sys.exit(status)
            gc.enable()
        from kvorum._programs.cli.commands import app_for  # noqa: PLC0415 - see above

        app = app_for(sys.argv[1:])
        with _completion():
            # Completion needs this name, also for `python -m kvorum`. typer's expansion would
            # change keys and values, so `KvorumGroup` expands only the names of files.
            app(prog_name="kvorum", windows_expand_args=False)
    except KeyboardInterrupt:
        sys.exit(TERMINATED if signals else 130)
    except SystemExit:
        if signals and not is_node:
            sys.exit(TERMINATED)
        raise


def _completion() -> AbstractContextManager[None]:
    """Only the completion of a shell needs this module, which imports the client."""
    if "_KVORUM_COMPLETE" not in os.environ:
        return nullcontext()
    from kvorum._programs.cli_base.completion import whole_words  # noqa: PLC0415 - see above

    return whole_words()
