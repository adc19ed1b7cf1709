"""System checks for the settings of a project. `manage.py check` and `runserver` run them."""

from typing import Any, Final

from django import conf
from django.core import checks

from kvorum.integrations.django.project import accidental_aliases, sized_caches

_ENGINES_WITHOUT_DATABASE: Final = (
    "kvorum.integrations.django_sessions",
    "django.contrib.sessions.backends.cache",
)


def check_sessions(**_arguments: Any) -> list[Any]:
    """Warn if a full cache would end sessions."""
    alias = conf.settings.SESSION_CACHE_ALIAS
    cache = conf.settings.CACHES.get(alias, {})
    if (
        conf.settings.SESSION_ENGINE not in _ENGINES_WITHOUT_DATABASE
        or not cache.get("BACKEND", "").endswith("KvorumCache")
        or (cache.get("OPTIONS") or {}).get("max_size") is None
    ):
        return []
    return [
        checks.Warning(
            f"Sessions are in the cache {alias!r}, which has a max_size. When it is full, it"
            " deletes entries, and users are logged out.",
            hint="Add a cache without max_size to CACHES, and name it in SESSION_CACHE_ALIAS.",
            id="kvorum.W003",
        )
    ]


def check_sizes(**_arguments: Any) -> list[Any]:
    """Warn if a cache cannot have its `max_size`."""
    warnings = []
    for alias, place, size in (caches := sized_caches()):
        if larger := [one.alias for one in caches if one.place == place and one.size > size]:
            warnings.append(
                checks.Warning(
                    f"The max_size of the cache {alias!r} has no effect. It shares a namespace"
                    f" with the cache {larger[0]!r}, which has a larger one.",
                    hint=f'Add "prefix": "{alias}" to its OPTIONS. KEY_PREFIX is not enough.',
                    id="kvorum.W004",
                )
            )
    return warnings


def check_aliases(**_arguments: Any) -> list[Any]:
    """Report aliases that share their entries by accident."""
    return [
        checks.Error(shared.problem, hint=shared.remedy, id="kvorum.E004")
        for shared in accidental_aliases()
    ]
