"""Recognizes valid prefixes and tokens that probably do not mean what their author has intended."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

_VARIABLE: Final = re.compile(r"\$\{\w+([.:?=+-][\w.:/?=+#-]*)?\}|\$\(\w+\)|\{\{[\w .:/|()$-]+\}\}")
"""The variables of shells, Kubernetes and templates, which can be a part of a text. They contain
only the characters of names, because random tokens with symbols must rarely match."""
_PLACEHOLDER: Final = re.compile(r"\$(env:)?\w+|%\w+%|<[\w-]+>")
"""These forms count only as a whole text, because random tokens can contain them."""


def has_placeholder(text: str) -> bool:
    return bool(_VARIABLE.search(text) or _PLACEHOLDER.fullmatch(text))


def prefix_warnings(prefixes: Iterable[str]) -> Iterator[str]:
    for prefix in prefixes:
        if "*" in prefix:
            start = prefix.partition("*")[0]
            keys = "all keys that begin with it" if start else "all keys"
            yield f"* is not a wildcard in the prefix {prefix!r}: use {start!r} for {keys}"
        elif has_placeholder(prefix):
            yield f"the prefix {prefix!r} looks like a placeholder, but is used as it is"
