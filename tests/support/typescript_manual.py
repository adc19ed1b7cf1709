"""The programs in the pages about Node.js."""

import re

from tests.support.sources import ROOT

REFERENCE = (ROOT / "docs/reference/node-js.md").read_text("utf-8")
*_ROUTES, START = re.findall(
    r"```js\n(.*?)```", (ROOT / "docs/node-js.md").read_text("utf-8"), re.S
)
SHOP = "".join(_ROUTES)
"""The blocks of the guide form one module. The last one, `START`, starts its server."""
