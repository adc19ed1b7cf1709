"""The errors that all integrations catch or raise."""

from kvorum.errors import how_to_install
from kvorum.toolkit._outage import STORE_IS_AWAY

__all__ = ["STORE_IS_AWAY", "missing"]


def missing(extra: str, error: ImportError, *, module: str | None = None) -> ImportError:
    """The error to raise if the library of an integration is not installed."""
    return ImportError(
        f"kvorum.integrations.{module or extra} needs a library that is not installed "
        f"({error.name}): {how_to_install(extra)}",
        name=error.name,
    )
