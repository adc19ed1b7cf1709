"""Draws architecture/diagrams/NAME.mmd as NAME.svg. It needs npm and Chromium.

The theme of the site would load Mermaid from the internet, so the pictures are committed instead.
Each one ends with the checksum of its source, by which tests/test_site.py finds an outdated one.
"""

import hashlib
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import Final

DIAGRAMS: Final = Path(__file__).resolve().parents[2] / "architecture/diagrams"
MERMAID: Final = "mermaid@13"

# An image cannot use the styles of its page, so it gets its size and a background for dark themes.
DRAW: Final = """async source => {
    mermaid.initialize({theme: "neutral", fontFamily: "Arial, Helvetica, sans-serif"});
    document.body.innerHTML = (await mermaid.render("diagram", source)).svg;
    const picture = document.querySelector("svg");
    picture.setAttribute("width", picture.viewBox.baseVal.width);
    picture.setAttribute("height", picture.viewBox.baseVal.height);
    Object.assign(picture.style, {background: "white", maxWidth: ""});
    return new XMLSerializer().serializeToString(picture);
}"""


def ending_of(source: Path) -> str:
    checksum = hashlib.sha256(source.read_text("utf-8").encode()).hexdigest()[:16]
    return f"\n<!-- diagrams.py has drawn {source.name}, checksum {checksum} -->\n"


def download_mermaid() -> str:
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["npm", "pack", "--silent", MERMAID], cwd=directory, check=True)
        with tarfile.open(next(Path(directory).glob("*.tgz"))) as archive:
            script = archive.extractfile("package/dist/mermaid.min.js")
            assert script is not None
            return script.read().decode()


def main() -> None:
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - the extra test lacks it

    mermaid = download_mermaid()
    with sync_playwright() as playwright:
        chromium = shutil.which("chromium") or shutil.which("chromium-headless-shell")
        browser = playwright.chromium.launch(executable_path=chromium)
        page = browser.new_page()
        page.add_script_tag(content=mermaid)
        for source in sorted(DIAGRAMS.glob("*.mmd")):
            picture = page.evaluate(DRAW, source.read_text("utf-8"))
            source.with_suffix(".svg").write_text(picture + ending_of(source), "utf-8")
        browser.close()


if __name__ == "__main__":
    main()
