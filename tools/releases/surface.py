"""Compares the product with the lists in releases/, which releases/README.md explains.

    python -m tools.releases.surface                 write the additions to releases/next/
    python -m tools.releases.surface --check         exit with status 1 if the lists are wrong
    python -m tools.releases.surface --print ROOT    describe the sources in another folder

The first two fail if the product lacks a line of a release. For `--print`, the interpreter must
import kvorum from ROOT.
"""

import re
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

from tools.releases import history, interfaces, python_names
from tools.releases.history import RELEASES, ROOT

NEXT: Final = RELEASES / "next/surface.txt"


def manual_of(root: Path) -> str:
    return "\n".join(page.read_text("utf-8") for page in [root / "README.md", *_pages(root)])


def _pages(root: Path) -> Iterator[Path]:
    """The pages about the architecture name modules that are not meant for programs."""
    return (page for page in root.glob("docs/**/*.md") if page.parent.name != "architecture")


def listed(root: Path) -> set[str]:
    """What a release of these sources would promise."""
    modules = python_names.documented_modules(root, manual_of(root))
    return {*python_names.listed(modules), *_interfaces(root, everything=False)}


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


def broken(promised: Collection[str], true: Collection[str]) -> list[str]:
    """The promised lines that are not true, and new parameters that old calls would lack."""
    implied = {weaker for line in true for weaker in implied_by(line)}
    missing = [f"missing: {line}" for line in promised if line not in implied]
    calls = {line.partition("(")[0] for line in promised if "(" in line}
    calls |= {f"{line} " for line in promised if line.startswith("command ")}
    required = [
        f"newly required: {line}"
        for line in true
        if line.endswith(" required")
        and line.partition("(")[0] in calls
        and not any(one in promised for one in implied_by(line))
    ]
    return sorted(missing + required)


def released() -> set[str]:
    return history.promised("surface*.txt")


def text_of(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in sorted(lines))


def main(arguments: list[str]) -> int:
    match arguments:
        case ["--print", root]:
            print(text_of(listed(Path(root))), end="")
            return 0
        case [] | ["--check"]:
            return _compare(may_write=not arguments)
    sys.exit(__doc__)


def _compare(*, may_write: bool) -> int:
    promised = released()
    if faults := broken(promised, kept(promised)):
        print(*faults, "Programs of a release rely on these lines: restore them.", sep="\n")
        return 1
    additions = listed(ROOT) - promised
    if may_write:
        NEXT.parent.mkdir(exist_ok=True)
        NEXT.write_text(text_of(additions), "utf-8")
        return 0
    announced = set(NEXT.read_text("utf-8").splitlines())
    for line in sorted(additions ^ announced):
        print(f"{'unlisted' if line in additions else 'withdrawn'}: {line}")
    if additions != announced:
        print("If the next release should promise this, run `make surface`.")
    return additions != announced


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
