"""Golden scripts: blocks of commands, each followed by the expected output.

    # What the script is about.
    group 3

    # A comment.
    campaign n1
    run
    ---
    n1: pre-candidate, term 0
    ...

A block has one or more commands, one per line. `---` and the output follow, up to an empty line.
`nothing` stands for no output. A script starts with a comment that describes it. Every other line
must be a comment, a command or output. The output may only depend on the commands.

A test compares the whole text, so additional output is also an error.
`pytest tests/node/raft/scenarios --rewrite` replaces the expected output by the actual output.
Check the difference before you commit it.
"""

import difflib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

BAR = "---"
NOTHING = "nothing"


class ScriptError(Exception):
    """The script itself is invalid, independent of the tested code."""


@dataclass(frozen=True, slots=True)
class Block:
    prose: tuple[str, ...]
    commands: tuple[str, ...]
    line: int
    """The line number of the first command."""


def blocks(lines: list[str]) -> Iterator[Block]:
    """The blocks of a script, without their output.

    Raises:
        ScriptError: a line is not valid at its position.
    """
    if not lines or not lines[0].startswith("# "):
        raise ScriptError("line 1: a script opens with a comment that says what it is about")
    prose: list[str] = []
    commands: list[str] = []
    in_output = False
    for number, line in enumerate(lines, start=1):
        if in_output:
            in_output = line != ""
        elif line == BAR:
            if not commands:
                raise ScriptError(f"line {number}: output without a command")
            yield Block(tuple(prose), tuple(commands), number - len(commands))
            prose, commands, in_output = [], [], True
        elif line == "" or line.startswith("#"):
            if commands:
                raise ScriptError(f"line {number}: `{BAR}` is missing after {commands[-1]!r}")
            prose.append(line)
        else:
            commands.append(line)
    if commands or any(prose):
        raise ScriptError(f"line {len(lines)}: the script ends without `{BAR}` and output")


def told(script: str, execute: Callable[[str], list[str]]) -> str:
    """The script with the actual output of its commands.

    Raises:
        ScriptError: with the number of the invalid line.
    """
    text: list[str] = []
    for block in blocks(script.splitlines()):
        text += [*block.prose, *block.commands, BAR]
        output: list[str] = []
        for number, command in enumerate(block.commands, start=block.line):
            try:
                output += execute(command)
            except ScriptError as error:
                raise ScriptError(f"line {number}: {command}: {error}") from None
        text += [*(output or [NOTHING]), ""]
    return "\n".join(text)


def difference(path: Path, script: str, text: str) -> str:
    """Missing lines (-) and unexpected lines (+)."""
    return "\n".join(
        difflib.unified_diff(
            script.splitlines(), text.splitlines(), f"{path.name}, as written", "as it came out",
            lineterm="",
        )
    )  # fmt: skip
