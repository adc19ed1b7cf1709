"""`kvorum shell`: runs commands in a store that stays open.

The shell uses readline, which is part of Python on most systems. Without readline, it has no
history and no completion.
"""

import contextlib
import os
import re
import shlex
import sys
from collections.abc import Iterable, Iterator
from io import StringIO, TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer
from rich.markup import escape

from kvorum import limits
from kvorum._base.platform import system
from kvorum._programs.cli_base import console, paths
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import INTERRUPTED, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import OpenStore, choose_namespace, choose_target
from kvorum._programs.json_lines import json_text
from kvorum.errors import InvalidArgument, KvorumError

if TYPE_CHECKING:
    from kvorum import KV

PROMPT: Final = "kvorum> "
HISTORY_LINES: Final = 10_000
MAX_COMPLETIONS: Final = 100
COMPLETION_SECONDS: Final = 2.0
"""The timeout for the completion of keys."""

_END: Final = frozenset({"exit", "quit"})
_OF_KEYS: Final = frozenset({"key", "keys", "prefix"})
"""Names of arguments that are keys or prefixes of keys."""
_NOT_SPACE: Final = re.compile(r"\S")
_QUOTED_JSON: Final = re.compile(r"""[{\[]\s*[^\s"']*["']""")
_VALUE_LIKE_JSON: Final = re.compile(r"""[{\[]\s*[^\s"',]*["',]""")
_BACKSLASH: Final = re.compile(r"""(\\[\\"' \t])|\\""")
"""An escape, or else a backslash that separates the parts of a path on Windows."""
_SEPARATOR: Final = "\ud800"
"""Hides such a backslash from shlex. No input contains this character."""


def shell(
    ctx: typer.Context,
    *,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Start an interactive shell, which keeps the store open.

    Type commands without `kvorum`. JSON objects and arrays need no quotes: `put user:1 {"name":
    "ann"}`. Tab completes commands, options and keys. The history is saved. `help` shows all
    commands. `exit` or Ctrl-D ends the shell. A command with --namespace uses this namespace
    instead of that of the shell.

    If the input is a pipe, its commands run one after the other, until one fails. On Windows, it is
    read as UTF-8, unless PYTHONIOENCODING names another encoding, and a backslash is an escape only
    before a quote, a space or another backslash.
    """
    commands = ctx.find_root().command
    chosen = choose_target(target)
    name = choose_namespace(chosen, namespace)
    with OpenStore(chosen, timeout, name) as store:
        if not sys.stdin.isatty():
            for line in _piped_lines():
                if status := run_line(commands, line.removeprefix("\N{BYTE ORDER MARK}")):
                    raise typer.Exit(status)
            return
        console.err().print(
            f"{escape(chosen)}: `help` shows all commands, `exit` ends the shell", soft_wrap=True
        )
        with _line_editing(Completer(commands, store)):
            for line in _typed_lines(f"kvorum:{name}> " if name else PROMPT):
                if run_line(commands, line) == INTERRUPTED:
                    print()  # the terminal shows ^C, so begin a new line for the prompt


def run_line(commands: Any, line: str) -> int:
    """Run a command, and return its exit status."""
    try:
        words = split(line)
    except InvalidArgument as error:
        console.print_failure(error)
        return 2
    except ValueError as error:
        console.print_error(f"{error}: put a text with quotes or spaces into quotes")
        return 2
    if not words or words[0].startswith("#"):
        return 0
    if words[0] in ("shell", "kvorum"):
        console.print_error(f"this is already the shell of kvorum: omit {words[0]!r}")
        return 2
    if words[0] == "help":
        words = [*words[1:], "--help"]
    try:
        commands.main(words, prog_name="kvorum", obj=paths.LITERAL)
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


def split(line: str) -> list[str]:
    """Split a line like a POSIX shell, but keep JSON objects and arrays as one word.

    Raises:
        ValueError: a quote is not closed, or a word looks like JSON and is not valid.
        InvalidArgument: a word is too long, or there are too many.
    """
    words: list[str] = []
    position = 0
    while found := _NOT_SPACE.search(line, position):
        position = found.start()
        if len(words) == limits.MAX_SHELL_WORDS:
            raise InvalidArgument(f"a line has more than {limits.MAX_SHELL_WORDS:,} words")
        length = 0
        if found[0] in "{[":
            length = _end_of_json(line[position:], may_be_value=len(words) > 1)
        if length:
            words.append(line[position : position + length])
        else:
            word, length = _first_word(
                line[position : position + limits.MAX_SHELL_WORD_CHARACTERS + 2]
            )
            words.append(word)
        position += length
    return words


def _first_word(text: str) -> tuple[str, int]:
    """Return the first word, and its length in the text. shlex needs quadratic time for it."""
    if not system.IS_UNIX:
        text = _BACKSLASH.sub(lambda found: found[1] or _SEPARATOR, text)
    stream = StringIO(text)
    lexer = shlex.shlex(stream, posix=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    try:
        return (lexer.get_token() or "").replace(_SEPARATOR, "\\"), stream.tell()
    finally:
        if stream.tell() > limits.MAX_SHELL_WORD_CHARACTERS + 1:
            raise InvalidArgument(
                f"a word has more than {limits.MAX_SHELL_WORD_CHARACTERS:,} characters: store a"
                " large value with `kvorum put KEY -` or `kvorum import`"
            )


def _end_of_json(text: str, *, may_be_value: bool) -> int:
    """Return the length of the object or array that the text begins with, or 0 for another word.

    A key such as {acme}:plan is another word. Raises ValueError for JSON with a mistake.
    """
    try:
        _, end = json_text.DECODER.raw_decode(text)
        if not text[end : end + 1].strip():
            return end
        reason = f"text follows after character {end}"
    except (ValueError, RecursionError) as error:
        reason = str(error)
    if (_VALUE_LIKE_JSON if may_be_value else _QUOTED_JSON).match(text):
        raise ValueError(f"{text[:60].strip()} is not valid JSON ({reason})")
    return 0


def _piped_lines() -> Iterator[str]:
    is_chosen = system.IS_UNIX or os.environ.get("PYTHONIOENCODING", "").partition(":")[0]
    if isinstance(sys.stdin, TextIOWrapper) and not is_chosen:
        sys.stdin.reconfigure(encoding="utf-8-sig", errors="strict")
    try:
        while line := sys.stdin.readline(limits.MAX_INPUT_BYTES + 1):
            if len(line) > limits.MAX_INPUT_BYTES:
                raise InvalidArgument(f"a line has more than {limits.MAX_INPUT_BYTES:,} characters")
            yield line
    except UnicodeDecodeError as error:
        raise InvalidArgument(
            f"the input is not {error.encoding.upper()}: name its encoding in PYTHONIOENCODING,"
            " such as cp1252 or utf-16"
        ) from None


def _typed_lines(prompt: str) -> Iterator[str]:
    """Read lines until `exit` or the end of the input. Ctrl-C discards the current line."""
    while True:
        try:
            line = input(prompt)
        except EOFError:
            print()
            return
        except KeyboardInterrupt:
            print()
            continue
        if line.strip() in _END:
            return
        yield line


class Completer:
    """Completes commands, options and keys."""

    def __init__(self, commands: Any, store: OpenStore) -> None:
        self._commands = commands
        self._store = store
        self._found: list[str] = []

    def __call__(self, word: str, state: int) -> str | None:
        """Return completion number `state`, or None after the last one. readline calls this."""
        if state == 0:
            import readline  # noqa: PLC0415 - it is what called

            before = readline.get_line_buffer()[: readline.get_begidx()]
            with contextlib.suppress(KvorumError, ValueError):  # completion shows no errors
                self._found = self.complete(before, word)
        return self._found[state] if state < len(self._found) else None

    def complete(self, before: str, word: str) -> list[str]:
        """Return all completions of `word`. `before` is the text before it."""
        command = self._commands
        for part in split(before):
            command = getattr(command, "commands", {}).get(part, command)
        names = getattr(command, "commands", None)
        if names is not None:
            return _matching([*names, "help", "exit"] if command is self._commands else names, word)
        if word.startswith("-"):
            return _matching(
                (option for parameter in command.params for option in parameter.opts), word
            )
        if any(parameter.name in _OF_KEYS for parameter in command.params):
            return self._store.run(lambda kv: _keys(kv, word))
        return []


def _matching(names: Iterable[str], word: str) -> list[str]:
    return sorted(f"{name} " for name in names if name.startswith(word))


async def _keys(kv: KV, prefix: str) -> list[str]:
    page = await kv.list(
        prefix, limit=MAX_COMPLETIONS, keys_only=True, type="bytes", timeout=COMPLETION_SECONDS
    )
    return [entry.key for entry in page if shlex.quote(entry.key) == entry.key]


@contextlib.contextmanager
def _line_editing(completer: Completer) -> Iterator[None]:
    """Enable line editing, completion and a history file, if Python has readline."""
    try:
        import readline  # noqa: PLC0415 - not on every system
    except ModuleNotFoundError:
        yield
        return
    readline.set_completer(completer)
    readline.set_completer_delims(" \t\n")
    is_libedit = "libedit" in (readline.__doc__ or "")
    readline.parse_and_bind("bind ^I rl_complete" if is_libedit else "tab: complete")
    readline.set_history_length(HISTORY_LINES)
    file = history_file()
    with contextlib.suppress(OSError):
        readline.read_history_file(file)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # an error of the history file is not important
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch(mode=0o600)  # the history contains values
            readline.write_history_file(file)


def history_file() -> Path:
    """Return the path of the history file, in the user's directory for program state."""
    state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    return Path(state) / "kvorum" / "history"
