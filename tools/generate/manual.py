"""Builds the manual in .site, and exits with status 1 if a page has a broken procedure.

The Markdown of the site is stricter than that of GitHub: a further paragraph of a step needs four
spaces, and a command eight. With fewer spaces, the steps run together, their numbers begin again,
or commands become prose. Zensical reports none of this.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
SITE: Final = ROOT / ".site"
INCLUDED: Final = {
    DOCS / "changelog.md": ROOT / "CHANGELOG.md",
    DOCS / "reference/chart.md": ROOT / "deploy/helm/kvorum/README.md",
}
"""The pages that show a file from outside docs/, each through a copy named .site-PAGE.md."""


def for_the_site(text: str, source: Path, page: Path) -> str:
    """Make the links of `source` relative to `page`. A link that leaves docs/ becomes text."""

    def link(match: re.Match[str]) -> str:
        target = (source.parent / match["path"]).resolve()
        if not target.is_relative_to(DOCS):
            return match["text"]
        path = target.relative_to(page.parent, walk_up=True).as_posix()
        return f"[{match['text']}]({path}{match['anchor']})"

    return re.sub(
        r"\[(?P<text>[^\]]*)\]\((?!\w+://)(?P<path>[^)#]+)(?P<anchor>[^)]*)\)", link, text
    )


def broken_procedures(source: str, html: str) -> Iterator[str]:
    """Compare the Markdown of a page with the HTML that it has become."""
    source = re.sub(r"(?ms)^( *)```.*?^\1```$", r"\1code", source)
    for spaces, line in re.findall(r"\n\n( +)(\S.*)", source):
        if len(spaces) % 4:
            yield f"the indentation must be a multiple of four spaces: {line}"
    # Docstrings, which follow the text of a reference page, have no numbers in the source.
    text = re.sub(r"(?s)<pre\b.*?</pre>", "", html).partition('<div class="doc doc-object')[0]
    for step in re.findall(r"(?m)^ *((?:\d+\.|\*) .*)", text):
        yield f"an item of a list is inside a paragraph: {step}"
    if text.count("<ol>") > len(re.findall(r"(?m)^[ >]*1\. ", source)):
        yield "the numbers of a procedure begin again at 1"


def main() -> int:
    included = {
        page: for_the_site(source.read_text("utf-8"), source, page)
        for page, source in INCLUDED.items()
    }
    for page, text in included.items():
        (ROOT / f".site-{page.name}").write_text(text, "utf-8")
    # The cache of Zensical would not notice that an included file has changed.
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--clean"]
    if status := subprocess.call(command, cwd=ROOT):
        return status
    faults = []
    for page in sorted(DOCS.rglob("*.md")):
        name = page.relative_to(DOCS)
        source = included.get(page) or page.read_text("utf-8")
        html = (SITE / name.with_suffix(".html")).read_text("utf-8")
        article = html[html.index("<article") : html.index("</article>")]
        faults += [f"docs/{name}: {fault}\n" for fault in broken_procedures(source, article)]
    sys.stderr.writelines(faults)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
