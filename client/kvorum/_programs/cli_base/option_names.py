"""The options that select a store, for typer and for cli/quick_get.py, which does not import it."""

from typing import Final

TARGET_OPTIONS: Final = ("--target", "-t")
TARGET_VARIABLE: Final = "KVORUM_TARGET"
NAMESPACE_OPTION: Final = "--namespace"
NAMESPACE_VARIABLE: Final = "KVORUM_NAMESPACE"
