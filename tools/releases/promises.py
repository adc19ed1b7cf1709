"""Reads and writes the lists in releases/, and checks that each break has its upgrade step.

A line is one fact on which a program may rely. After an intended break, the line stays until the
next release, and quotes its upgrade step from the changelog:

    python kvorum Attempts.__aiter__  # step: use `run` instead of the loop
"""

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

MARK: Final = "  # step: "
MIN_QUOTED_WORDS: Final = 3

type Promises = Mapping[str, str | None]
"""Each line, with the quoted step if it is broken on purpose."""


def read(path: Path) -> Promises:
    parts = (line.partition(MARK) for line in path.read_text("utf-8").splitlines())
    return {line: quote if mark else None for line, mark, quote in parts}


def text_of(lines: Iterable[str], steps: Promises | None = None) -> str:
    marks = {line: MARK + quote for line, quote in (steps or {}).items() if quote is not None}
    return "".join(f"{line}{marks.get(line, '')}\n" for line in sorted(lines))


def upgrade_steps(root: Path) -> str:
    """The upgrade steps of the changes since the last release, as one line of text."""
    changelog = (root / "CHANGELOG.md").read_text("utf-8")
    _, first, *_ = re.split(r"^## ", changelog, flags=re.M)
    if re.match(r"\S+ \(\d", first):  # A release has dated this section.
        return ""
    steps = re.search(r"^### Upgrade .*?(?=^### |\Z)", first, re.M | re.S)
    return " ".join(steps[0].split()) if steps else ""


def faults(promises: Promises, breaks: Mapping[str, str], steps: str) -> list[str]:
    """The breaks without an upgrade step, and the marks without a break.

    `breaks` has the broken lines, each with the kind of its break.
    """
    found = []
    for line in sorted({*promises, *breaks}):
        if (quote := promises.get(line)) is None:
            if line in breaks:
                found.append(f"{breaks[line]}: {line}")
        elif line not in breaks:
            found.append(f"not broken: {line}")
        elif len(quote.split()) < MIN_QUOTED_WORDS or quote not in steps:
            found.append(f"no such step: {line}{MARK}{quote}")
    return found


def missing(promised: Iterable[str], true: Collection[str]) -> dict[str, str]:
    return {line: "missing" for line in promised if line not in true}
