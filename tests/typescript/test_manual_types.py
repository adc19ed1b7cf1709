"""The examples of the manual compile with the options that `tsc --init` writes."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.sources import ROOT
from tests.support.typescript import PACKAGE, README
from tests.support.typescript_manual import SHOP, START

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CLIENT = 'declare const kv: import("kvorum").Kvorum;\n'
UNSET = """
declare const [ttlMs, signal, revision]: [number?, AbortSignal?, bigint?];
await kv.put("a", 1, { ttlMs, signal });
// @ts-expect-error: `undefined` must not remove a condition.
await kv.delete("a", { ifRevision: revision });
"""


def test_the_examples_compile(project: Path, site: Path) -> None:
    (folder := site / "manual").mkdir()
    pages = [README, *(page.read_text("utf-8") for page in sorted(ROOT.glob("docs/**/*.md")))]
    examples = re.findall(r"```(?:ts|typescript)\n(.*?)```", "".join(pages), re.S)
    assert len(examples) > 15
    for number, code in enumerate([*examples, UNSET]):
        (folder / f"{number}.ts").write_text(code if "const kv" in code else CLIENT + code)
    (folder / "shop.js").write_text(SHOP + START)
    tsc = project.with_name("checkout") / PACKAGE / "node_modules/.bin/tsc"
    for flags in ["--init"], ["--noEmit", "--checkJs"]:
        ran = subprocess.run([tsc, *flags], cwd=folder, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stdout + ran.stderr
