"""Generates the summaries in the pages of the Python reference, docs/reference/.

    python tools/generate/api_reference.py            write the summaries
    python tools/generate/api_reference.py --check    exit with status 1 if one is out of date

A page names its objects in lines that begin with `:::`. Only the built manual replaces these lines
with docstrings. The summary is for readers of the repository, and docs/style.css hides it.
"""

import os
import re
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import griffe
import yaml

ROOT: Final = Path(__file__).resolve().parents[2]

DIRECTIVE: Final = re.compile(r"^::: kvorum\.(\S+)\n((?:    .*\n)*)", re.M)
BEGIN: Final = '<div class="repository-only" data-search-exclude>\n'
INTRODUCTION: Final = """\
<!-- `make docs` overwrites this div with tools/generate/api_reference.py. Edit only the rest. -->

This is a summary. For all arguments and errors, follow the link of a name to its docstring, or run
`make docs` and open `.site/index.html`.
"""
END: Final = "The built manual has the complete description of these names:\n\n</div>\n\n"

type Member = griffe.Object | griffe.Alias


def render(page: Path, package: Member) -> str:
    text = page.read_text("utf-8")
    first = DIRECTIVE.search(text)
    if first is None:
        return text
    head = text[: first.start()].partition(BEGIN)[0]
    sections = _sections(text, package, page.parent)
    return "\n".join([head + BEGIN + INTRODUCTION, *sections, END + text[first.start() :]])


def _sections(text: str, package: Member, folder: Path) -> Iterator[str]:
    """Each class or module gets a table of its members. Adjacent functions share a table."""
    named = [
        (package[name], yaml.safe_load(settings)["options"] if settings else {})
        for name, settings in DIRECTIVE.findall(text)
    ]
    for are_functions, group in groupby(named, lambda pair: pair[0].is_function):
        if are_functions:
            yield "## Functions\n"
            yield _table([function for function, _ in group], folder)
            continue
        for one, options in group:
            yield f"## {one.path if one.is_module else one.name}\n"
            yield f"{_link(one, folder)}: {_first_sentence(one)}\n"
            if members := _members(one, options):
                yield _table(members, folder)


def _members(parent: Member, options: dict[str, Any]) -> list[Member]:
    inherits = options.get("inherited_members", False)
    public = {
        name: one
        for name, one in (parent.all_members if inherits else parent.members).items()
        if not name.startswith("_")
        and (parent.is_class or one.is_public)
        and one.kind not in (griffe.Kind.MODULE, griffe.Kind.ALIAS)  # ALIAS: of another library
        and (one.docstring or "dataclass" in parent.labels or options.get("show_if_no_docstring"))
    }
    names = options.get("members", public)
    # In such a class, `members` only gives the order, so it must not hide a new method.
    if inherits and (missing := public.keys() - names):
        sys.exit(f"add {sorted(missing)} to the members of {parent.path} in docs/reference/")
    return [parent[name] for name in names]


def _table(members: list[Member], folder: Path) -> str:
    rows = [("name", "meaning"), ("---", "---")]
    rows += [(_link(one, folder), _first_sentence(one)) for one in members]
    cells = (" | ".join(cell.replace("|", r"\|") for cell in row) for row in rows)
    return "".join(f"| {row} |\n" for row in cells)


def _link(one: Member, folder: Path) -> str:
    """The link has no line number, because every change of the file would outdate it."""
    link = f"[`{one.name}`]({os.path.relpath(one.filepath, folder)})"
    details = _details(one).replace("builtins.", "")
    return f"{link}`{details}`" if details else link


def _details(one: Member) -> str:
    """What follows the name: the signature, the value of a constant, or the type."""
    if one.is_function:
        return f"({', '.join(_parameters(one))}) -> {one.returns}"
    if one.is_attribute and one.name.isupper():
        return f" = {one.value}"
    if one.is_attribute and one.annotation:
        return f": {one.annotation}"
    if one.is_class and "__init__" in one.members:
        return f"({', '.join(_parameters(one))})"
    return ""


def _parameters(function: Member) -> Iterator[str]:
    has_star = False
    for one in function.parameters:
        if one.kind is griffe.ParameterKind.var_positional and one.name.startswith("_"):
            continue  # It only catches a mistake.
        if one.kind is griffe.ParameterKind.var_positional:
            has_star = True
            yield f"*{one.name}"
        elif one.kind is griffe.ParameterKind.var_keyword:
            yield f"**{one.name}"
        elif one.name not in ("self", "cls"):
            if one.kind is griffe.ParameterKind.keyword_only and not has_star:
                has_star = True
                yield "*"
            yield one.name if one.default is None else f"{one.name}={one.default}"


def _first_sentence(one: Member) -> str:
    """Also the other sentences of the first line, which often describe an absent key."""
    paragraph = one.docstring.value.partition("\n\n")[0] if one.docstring else ""
    line, _, rest = paragraph.partition("\n")
    if not rest or line.endswith("."):
        return line
    return re.split(r"(?<=\.) ", " ".join(paragraph.split()))[0]


def main(arguments: list[str]) -> int:
    package = griffe.load("kvorum", search_paths=[ROOT / "client"], allow_inspection=False)
    pages = {page: render(page, package) for page in sorted(ROOT.glob("docs/reference/**/*.md"))}
    outdated = [page for page, text in pages.items() if page.read_text("utf-8") != text]
    if arguments == ["--check"]:
        for page in outdated:
            print(f"{page.relative_to(ROOT)} is out of date: run `make docs`")
        return bool(outdated)
    for page in outdated:
        page.write_text(pages[page], "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
