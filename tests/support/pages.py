"""Extracts the programs and commands from the examples in README.md and `docs/`."""

import inspect
import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]

LOCAL_CLUSTER = "kvorum://127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
README_DIRECTORY = "./data"
FIRST_PAGES = ("README.md", "docs/index.md", "docs/quick-start.md")


def blocks_of(page: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.M | re.S)


def anchors_of(page: Path) -> set[str]:
    """The anchors of all headings of the page."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.M)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def joined(text: str) -> str:
    """The text with each command in one line. A page breaks long commands with a backslash."""
    return re.sub(r" \\\n +", " ", text)


def commands_of(page: str) -> list[str]:
    return re.findall(r"^ {4,}kvorum ([^#\n]+)", joined((ROOT / page).read_text()), re.M)


def programs_of(page: str) -> list[str]:
    """The complete programs of a page, and one program with all its other examples.

    The other examples run with the open store `kv`. It is blocking unless the first example with
    `kv` uses asyncio. A store in memory replaces the local cluster, and the directory of the first
    pages.
    """
    blocks = [block.replace(LOCAL_CLUSTER, "memory:") for block in blocks_of(page)]
    if page in FIRST_PAGES:
        blocks = [block.replace(README_DIRECTORY, "memory:") for block in blocks]
    whole = [block for block in blocks if "asyncio.run(" in block or "__main__" in block]
    parts = [block for block in blocks if block not in whole]
    if not parts:
        return whole
    first = next((part for part in parts if re.search(r"\bkv\b", part)), "")
    uses_asyncio = re.search(r"\b(await|async) ", first)
    opening = "async with kvorum.open" if uses_asyncio else "with kvorum.open_sync"
    body = textwrap.indent("\n".join(parts), " " * 8)
    program = f"""
import asyncio

async def main() -> None:
    import kvorum
    {opening}("memory:") as kv:
{body}

asyncio.run(main())
"""
    if ".cached(" in program:  # A cached function may use global variables, but none of `main`.
        codes = filter(inspect.iscode, compile(program, "page", "exec").co_consts)
        main = next(one for one in codes if one.co_name == "main")
        names = ", ".join(main.co_cellvars or ["kv"])
        program = program.replace(
            "    import kvorum\n", f"    global {names}\n    import kvorum\n", 1
        )
    return [*whole, program]
