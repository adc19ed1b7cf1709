"""Adapts the advice in error messages for the command line and the console.

The errors of the library say what a program can do. A user of a command or of a page needs other
instructions.
"""

import re
from typing import Final, NamedTuple


class _Advice(NamedTuple):
    for_programs: str
    """A regular expression for a part of a message."""
    for_commands: str
    for_pages: str


_ADVICE: Final = (
    _Advice(
        r"kv\.partition\(key\)(?: or kv\.partitions\(\))?",
        "--namespace NAME/NUMBER",
        "one partition, which you can select with the switch Namespace",
    ),
    _Advice(
        r"kv\.partitions\(\) or the namespace '(NAME/\d+)'",
        r"--namespace \1",
        "the switch Namespace",
    ),
    _Advice("leave out revision and snapshot", "leave out --revision", "leave out the revision"),
    _Advice(
        r"get a new store with `namespace\(.*\)` or `open`",
        "run the command again",
        "open the page again",
    ),
    _Advice("created without `evict`", "created without --evict", "created without --evict"),
)


def for_commands(message: object) -> str:
    """Return the message of an error for the command line."""
    text = str(message)
    for advice in _ADVICE:
        text = re.sub(advice.for_programs, advice.for_commands, text)
    return text


def for_pages(message: object) -> str:
    """Return the message of an error for a page of the console."""
    text = str(message)
    for advice in _ADVICE:
        text = re.sub(advice.for_programs, advice.for_pages, text)
    return text
