"""Completes arguments with names from the store, when the user presses Tab in a shell.

Rules of this module: a completion ends soon, prints no error, and creates no store. It offers only
names that need no quotes, because text from the store must not become syntax of the shell.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stdout
from io import StringIO
from typing import TYPE_CHECKING, Final

import typer

from kvorum._programs.cli_base.option_names import NAMESPACE_VARIABLE, TARGET_VARIABLE
from kvorum._programs.cli_base.store import with_store
from kvorum.errors import KvorumError

if TYPE_CHECKING:
    from kvorum import KV

COMPLETION_SECONDS: Final = 2.0
_PLAIN_WORD: Final = re.compile(r"[\w@%+=:,./-]+")


@contextmanager
def whole_words() -> Iterator[None]:
    """Complete keys and addresses as one word, although bash splits its line at each colon.

    bash also replaces only the text after the last colon, so the block prints only this part.
    """
    pieces = os.environ.get("COMP_WORDS", "").split("\n")
    if os.environ.get("_KVORUM_COMPLETE") != "complete_bash" or ":" not in pieces:
        yield
        return
    words = pieces[:1]
    for piece in pieces[1 : int(os.environ["COMP_CWORD"]) + 1]:
        if piece == ":" or (piece and words[-1].endswith(":")):
            words[-1] += piece
        else:
            words.append(piece)
    os.environ.update(COMP_WORDS="\n".join(words), COMP_CWORD=str(len(words) - 1))
    kept, names = words[-1][: words[-1].rfind(":") + 1], StringIO()
    try:
        with redirect_stdout(names):
            yield
    finally:  # A completion ends with SystemExit.
        for name in names.getvalue().splitlines():
            print(name.removeprefix(kept))


def from_store(
    find: Callable[[KV, typer.Context, str], Awaitable[Iterable[str]]],
) -> Callable[[typer.Context, str], list[str]]:
    """Return a function for the `autocompletion` of an argument.

    `find` gets the store, the context with the other arguments, and the beginning of the name. It
    may also return names with another beginning.
    """

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        async def find_in_time(kv: KV) -> Iterable[str]:
            async with asyncio.timeout(COMPLETION_SECONDS):
                return await find(kv, ctx, incomplete)

        target = ctx.params.get("target") or os.environ.get(TARGET_VARIABLE)
        namespace = ctx.params.get("namespace") or os.environ.get(NAMESPACE_VARIABLE) or None
        try:
            names = with_store(target, namespace, COMPLETION_SECONDS, find_in_time)
        except KvorumError, OSError:  # TimeoutError is an OSError.
            return []
        return [
            name for name in names if name.startswith(incomplete) and _PLAIN_WORD.fullmatch(name)
        ]

    return complete


@from_store
async def complete_key(kv: KV, _: typer.Context, prefix: str) -> Iterable[str]:
    """The first keys with a prefix."""
    return [entry.key for entry in await kv.list(prefix, limit=100, keys_only=True)]
