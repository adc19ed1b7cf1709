"""Makes this package an application of Django, which then finds its command and its checks."""

from django.apps import AppConfig
from django.core import checks

from kvorum.integrations.django.checks import check_aliases, check_sessions, check_sizes


class KvorumConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    name = "kvorum.integrations.django"
    label = "kvorum"

    def ready(self) -> None:
        checks.register(check_sessions, checks.Tags.caches)
        checks.register(check_sizes, checks.Tags.caches)
        checks.register(check_aliases, checks.Tags.caches)
