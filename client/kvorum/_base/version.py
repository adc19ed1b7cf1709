"""The version of kvorum."""

from functools import cache


@cache
def installed_version() -> str:
    """Return the version that was installed when this function was first called."""
    from importlib.metadata import version  # noqa: PLC0415 - a slow import, rarely needed

    return version("kvorum")
