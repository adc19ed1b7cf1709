"""Tests what readers of the built manual get: its procedures, its diagrams, and links to it."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import releases
from tests.support.pages import ROOT, anchors_of
from tools.generate import diagrams, manual

DOCS = ROOT / "docs"
PAGES = [*DOCS.rglob("*.md"), *ROOT.glob("architecture/*.md"), *ROOT.glob("proto/*.md")]

PROCEDURE = """\
1. Stop the node:

        kvorum cluster kill n1

    Then wait.

2. Delete its data.
"""


@pytest.mark.parametrize(
    ("old", "new", "fault"),
    [
        ("", "", None),
        ("    Then wait.\n\n", "   Then wait.\n", "indentation"),
        ("Then wait.\n\n", "Then wait.\n", "inside a paragraph"),
        ("    Then wait.", "Then wait.", "begin again"),
        ("        kvorum", "       kvorum", "indentation"),
        ("1. Stop", "Do this:\n1. Stop", "inside a paragraph"),
    ],
)
def test_a_broken_procedure_is_found(old: str, new: str, fault: str | None) -> None:
    markdown = pytest.importorskip("markdown", reason="`make check` installs it")
    source = PROCEDURE.replace(old, new)
    faults = "".join(manual.broken_procedures(source, markdown.markdown(source)))
    assert fault in faults if fault else not faults


def test_the_links_of_the_changelog_stay_within_the_site() -> None:
    text = "[a](docs/keys.md#b), [c](examples/go), [d](https://example.org), [e](#f)"
    expected = "[a](keys.md#b), c, [d](https://example.org), [e](#f)"
    assert manual.for_the_site(text, ROOT / "CHANGELOG.md", DOCS / "changelog.md") == expected


def test_the_links_of_the_chart_stay_within_the_site() -> None:
    page = DOCS / "reference/chart.md"
    text = "[a](../../../docs/limits.md#b), [c](../../kubernetes/README.md#d)"
    assert manual.for_the_site(text, manual.INCLUDED[page], page) == "[a](../limits.md#b), c"


def test_the_diagrams_are_current_pictures() -> None:
    sources = list(diagrams.DIAGRAMS.glob("*.mmd"))
    assert sources
    for source in sources:
        picture = source.with_suffix(".svg").read_text("utf-8")
        assert picture.endswith(diagrams.ending_of(source)), "run tools/generate/diagrams.py"
    assert [page for page in PAGES if "```mermaid" in page.read_text("utf-8")] == []


def lines_of_code(page: str) -> Iterator[str]:
    """The lines of all fenced and indented blocks, as wide as a browser shows them."""
    fenced = re.compile(r"(?ms)^( *)```.*?$(.*?)^\1```")
    for indentation, block in fenced.findall(page):
        yield from (line.removeprefix(indentation).expandtabs() for line in block.splitlines())
    margin = " " * 4
    for paragraph in re.split(r"\n{2,}", fenced.sub(r"\1code", page)):
        if paragraph.startswith(margin):
            yield from (line.removeprefix(margin).expandtabs() for line in paragraph.splitlines())
        elif not paragraph.startswith(" "):
            is_in_list = re.search(r"(?m)^(\d+\.|[*-]) ", paragraph)
            margin = " " * (8 if is_in_list else 4)


def test_code_is_told_from_prose() -> None:
    page = (
        f"Run:\n\n    a \\\n        b\n\n{PROCEDURE}\n    ```go\n    \tc\n    ```\n\nOr:\n\n    d\n"
    )
    lines = [line for line in lines_of_code(page) if line]
    assert lines == ["        c", "a \\", "    b", "kvorum cluster kill n1", "d"]


def test_lines_of_code_fit_the_column() -> None:
    too_long = [
        f"{page.name}: {line}"
        for page in [ROOT / "README.md", *PAGES]
        for line in lines_of_code(page.read_text("utf-8"))
        if len(line) > 88
    ]
    assert too_long == []


def test_each_table_of_measurements_names_its_version() -> None:
    readme = (ROOT / "README.md").read_text("utf-8").split("## Performance")[1].split("\n## ")[0]
    text = readme + (DOCS / "performance.md").read_text("utf-8")
    headers = re.findall(r"(?m)^(\|.*)\n\|-", text)
    assert headers
    assert [header for header in headers if not re.search(r"\b\d+\.\d+\.\d+\b", header)] == []


PRODUCT = ("client", "node", "proto", "deploy")
SUFFIXES = (".py", ".proto", ".sh", ".yaml", ".yml", ".toml", ".txt", ".tpl", ".service", ".env")


def links_in(sources: Path) -> set[str]:
    """The pages and sections that messages, help texts and shipped files name."""
    files = (path for folder in PRODUCT for path in (sources / folder).rglob("*"))
    text = "\n".join(path.read_text("utf-8") for path in files if path.suffix in SUFFIXES)
    return set(re.findall(r"\b(?:docs|architecture|proto)/[\w/-]+\.md(?:#[\w-]+)?", text))


def exists(link: str) -> bool:
    page, _, anchor = link.partition("#")
    return (ROOT / page).exists() and (not anchor or anchor in anchors_of(ROOT / page))


def test_the_links_of_messages_lead_to_a_section() -> None:
    links = links_in(ROOT)
    assert "docs/operations/members.md#replace-a-node" in links
    assert sorted(link for link in links if not exists(link)) == []


@pytest.mark.slow
def test_the_links_of_the_previous_release_lead_to_a_section(tmp_path: Path) -> None:
    """If a section has moved, its former page must link to it."""
    links = links_in(releases.extract(releases.PREVIOUS, tmp_path, *PRODUCT))
    moved = ("automatic-joining", "create-the-cluster-automatically", "damaged-data", "placement")
    members = (DOCS / "operations/members.md").read_text("utf-8")
    links -= {f"docs/operations/members.md#{one}" for one in moved if f".md#{one})" in members}
    # Only comments in the sources of 0.14.0 name these pages, and no message does.
    links = {link.replace("docs/architecture/", "architecture/") for link in links}
    links = {link.replace("docs/patterns/protocol.md", "proto/patterns.md") for link in links}
    assert [link for link in links if not exists(link)] == []


@pytest.mark.parametrize(
    ("link", "answer"),
    [
        ("coming-from.md", "scan_iter"),
        ("coming-from.md", "Deno.openKv"),
        ("namespaces.md", "*foreign"),
        ("writing-a-client.md", "retryThrottling"),
        ("other-languages.md", "retryThrottling"),
        ("other-languages.md", "MaxReceiveMessageSize"),
        ("operations/members.md", "kvorum member set-address"),
        ("operations/upgrades.md#keep-a-rollback-possible", "max_feature_level"),
    ],
)
def test_a_printed_link_leads_to_an_answer_that_has_moved(link: str, answer: str) -> None:
    """The section must have the answer, or a link to the page that has it."""
    name, _, anchor = link.partition("#")
    page = DOCS / name
    text = page.read_text("utf-8")
    if anchor:
        heading = anchor.replace("-", " ")
        [text] = re.findall(rf"(?ims)^#+ {heading}\n(.*?)(?=^#|\Z)", text)
    linked = [page.parent / path for path in re.findall(r"\]\(([\w./-]+\.md)", text)]
    linked += [ROOT / path for path in re.findall(r"`(proto/[\w-]+\.md)`", text)]
    assert any(answer in part for part in (text, *(path.read_text("utf-8") for path in linked)))
