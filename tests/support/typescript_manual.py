"""The programs in the pages about Node.js."""

import re

from tests.support.sources import ROOT

REFERENCE = (ROOT / "docs/reference/node-js.md").read_text("utf-8")
SHOP = "".join(re.findall(r"```js\n(.*?)```", (ROOT / "docs/node-js.md").read_text("utf-8"), re.S))
"""All blocks of the guide, which form one module."""
