"""Writes the values of `kvorum.limits` into the first table of docs/limits.md.

    python tools/generate/limits_table.py            write the page
    python tools/generate/limits_table.py --check    exit with status 1 if it is out of date

Each row names its constant and its unit. Only the number before the unit is generated.
"""

import re
import sys
from pathlib import Path
from typing import Final

from kvorum import limits

PAGE: Final = Path(__file__).resolve().parents[2] / "docs/limits.md"

ROW_END: Final = re.compile(r"\|[\d, ]*(?P<unit>[^|]*?) *\| `(?P<name>[A-Z_]+)` \|$", re.M)

DAY_MS: Final = 24 * 3600 * 1000
SIZES: Final = {"": 1, "bytes": 1, "KiB": limits.KIB, "MiB": limits.MIB}
MILLISECONDS: Final = {"days": DAY_MS, "years": 366 * DAY_MS}


def _row_end(row: re.Match[str]) -> str:
    name, unit = row["name"], row["unit"]
    scale = (MILLISECONDS if name.endswith("_MS") else SIZES)[unit]
    number, rest = divmod(getattr(limits, name), scale)
    if rest:
        sys.exit(f"{name} is no whole number of {unit}: choose another unit in {PAGE.name}")
    return f"| {f'{number:,} {unit}'.rstrip()} | `{name}` |"


def main(arguments: list[str]) -> int:
    current = PAGE.read_text("utf-8")
    page = ROW_END.sub(_row_end, current)
    if arguments == ["--check"]:
        if page != current:
            print(f"{PAGE.name} is out of date: run `make generate`")
        return page != current
    PAGE.write_text(page, "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
