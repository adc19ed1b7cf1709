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


def changelog_for_the_site(changelog: str) -> str:
    """Make the links relative to docs/. A link to another file of the repository becomes text."""
    changelog = re.sub(r"\[([^\]]*)\]\((?!docs/|#|\w+://)[^)]*\)", r"\1", changelog)
    return changelog.replace("](docs/", "](")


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
    changelog = changelog_for_the_site((ROOT / "CHANGELOG.md").read_text("utf-8"))
    (ROOT / ".site-changelog.md").write_text(changelog, "utf-8")
    # The cache of Zensical would not notice that the included changelog has changed.
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--clean"]
    if status := subprocess.call(command, cwd=ROOT):
        return status
    faults = []
    for page in sorted(DOCS.rglob("*.md")):
        name = page.relative_to(DOCS)
        source = changelog if name == Path("changelog.md") else page.read_text("utf-8")
        html = (SITE / name.with_suffix(".html")).read_text("utf-8")
        article = html[html.index("<article") : html.index("</article>")]
        faults += [f"docs/{name}: {fault}\n" for fault in broken_procedures(source, article)]
    sys.stderr.writelines(faults)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
