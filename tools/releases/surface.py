"""Compares the product with releases/surface.txt, which releases/README.md explains.

    python -m tools.releases.surface                 add the new lines to the list
    python -m tools.releases.surface --check         exit with status 1 if the list is wrong
    python -m tools.releases.surface --print ROOT    describe the sources in another folder

The first two fail for a break without an upgrade step. For `--print`, the interpreter must import
kvorum from ROOT.
"""

import re
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

from tools.releases import interfaces, promises, python_names
from tools.releases.history import RELEASES, ROOT

FILE: Final = RELEASES / "surface.txt"


def manual_of(root: Path) -> str:
    return "\n".join(page.read_text("utf-8") for page in [root / "README.md", *_pages(root)])


def _pages(root: Path) -> Iterator[Path]:
    """The pages about the architecture name modules that are not meant for programs.

    Up to 0.14.0, they were in docs/.
    """
    yield from (page for page in root.glob("docs/**/*.md") if page.parent.name != "architecture")
    yield from root.glob("proto/*.md")


def listed(root: Path) -> set[str]:
    """What a release of these sources would promise."""
    names = python_names.documented(root, manual_of(root))
    return {*python_names.listed(names), *_interfaces(root, everything=False)}


def kept(promised: Iterable[str]) -> set[str]:
    """All lines that are true of the product, also for names that the manual no longer has."""
    names = {
        found.groups() for line in promised if (found := re.match(r"python (\S+) (\w+)", line))
    }
    return {*python_names.kept(names), *_interfaces(ROOT, everything=True)}


def _interfaces(root: Path, *, everything: bool) -> Iterator[str]:
    yield from interfaces.commands(everything=everything)
    yield from interfaces.settings()
    yield from interfaces.variables(root, manual_of(root), everything=everything)
    yield from interfaces.metrics(root)
    yield from interfaces.routes(root)
    yield from interfaces.protocol(root)
    yield from interfaces.chart(root)
    yield from interfaces.chart_defaults(root)
    yield from interfaces.typescript(root)


def implied_by(line: str) -> set[str]:
    """A parameter may become optional, and may gain a position or a name."""
    lines = {line}
    if found := re.fullmatch(r"(python .*)\((\w+)\) (\d+) (\w+)", line):
        call, name, position, need = found.groups()
        lines |= {f"{call}({name}) keyword {need}", f"{call}(_) {position} {need}"}
    return lines | {re.sub(r" optional$", " required", one) for one in lines}


def broken(promised: Collection[str], true: Collection[str]) -> dict[str, str]:
    """The promised lines that are not true, and new parameters that old calls would lack."""
    calls = {line.partition("(")[0] for line in promised if "(" in line}
    calls |= {f"{line} " for line in promised if line.startswith("command ")}
    required = {
        line: "newly required"
        for line in true
        if line.endswith(" required")
        and line.partition("(")[0] in calls
        and not any(one in promised for one in implied_by(line))
    }
    implied = {weaker for line in true for weaker in implied_by(line)}
    return promises.missing(promised, implied) | required


def main(arguments: list[str]) -> int:
    match arguments:
        case ["--print", root]:
            print(promises.text_of(listed(Path(root))), end="")
            return 0
        case [] | ["--check"]:
            return _compare(may_write=not arguments)
    sys.exit(__doc__)


def _compare(*, may_write: bool) -> int:
    lines = promises.read(FILE)
    true = kept(lines)
    # A marked line that is true belongs to a new required parameter, which no release has promised.
    promised = {line for line, step in lines.items() if step is None or line not in true}
    if faults := promises.faults(lines, broken(promised, true), promises.upgrade_steps(ROOT)):
        print(*faults, "Restore these lines, or see releases/README.md for a break.", sep="\n")
        return 1
    additions = listed(ROOT) - lines.keys()
    if may_write:
        FILE.write_text(promises.text_of({*lines, *additions}, lines), "utf-8")
        return 0
    if additions:
        print(*(f"unlisted: {line}" for line in sorted(additions)), sep="\n")
        print("If the next release should promise this, run `make surface`.")
    return bool(additions)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
