"""Reads the list of namespaces in the background, so that no page has to wait for it."""

import asyncio
from typing import Final

from kvorum import KV
from kvorum._programs.console.monitor import INTERVAL_SECONDS, Banner, Monitor
from kvorum._programs.monitoring import placement
from kvorum._programs.monitoring.placement import Health
from kvorum.errors import KvorumError
from kvorum.namespaces import NamespaceInfo, Overview

DEFAULT: Final = "default"


class NamespaceList:
    """The namespaces in which the user has a permission."""

    def __init__(self) -> None:
        self.overview: Overview | None = None
        """The last answer. None before the first one."""
        self.error: KvorumError | None = None
        """Why the last attempt has failed."""

    async def run(self, kv: KV, monitor: Monitor | None) -> None:
        """Ask regularly until the task is cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            await self.look(kv, monitor)

    async def look(self, kv: KV, monitor: Monitor | None) -> None:
        try:
            if monitor is None:
                found: Overview | None = await kv.namespaces.overview()
            else:
                found = await placement.overview(monitor.admin, monitor.survey)
        except KvorumError as error:
            self.error = error
        else:
            self.overview, self.error = found or self.overview, None

    def find(self, name: str) -> NamespaceInfo | None:
        """Return the namespace of a name such as `shop` or `cache/3`."""
        listed = self.overview.namespaces if self.overview else ()
        return next((one for one in listed if one.name == name.partition("/")[0]), None)

    async def id_of(self, kv: KV, name: str, *, is_for_change: bool) -> int:
        """Return the ID of a namespace, or 0 for `default`, which cannot be dropped.

        A page may get an outdated ID from the last answer: its forms are then refused. So pages do
        not depend on the leader of `default`. A change gets the current ID, or raises an error.
        """
        if name == DEFAULT:
            return 0
        listed = self.find(name)
        if listed is not None and not is_for_change:
            return listed.id
        try:
            return (await kv.namespaces.get(name.partition("/")[0])).id
        except KvorumError:
            if is_for_change:
                raise
            return 0  # The page reports the error if it needs the namespace.

    def choices(self, current: str) -> list[str]:
        """Return all namespaces, with the partitions of the current one."""
        names: list[str] = []
        opened = self.find(current)
        for one in self.overview.namespaces if self.overview else ():
            names.append(one.name)
            if one is opened and one.partitions:
                names += (group.name for group in one.groups)
        return names if current in names else [current, *names]

    @property
    def problems(self) -> dict[Health, list[str]]:
        """The groups without a leader or with too few replicas, except `default`."""
        found = placement.groups_by_health(self.overview) if self.overview else {}
        others = {
            health: [name for name in names if name != DEFAULT] for health, names in found.items()
        }
        return {
            health: names for health, names in others.items() if names and health > Health.MOVING
        }

    def banner(self, current: str) -> Banner | None:
        """Report the groups of the current namespace or partition that have no leader."""
        namespace = self.find(current)
        names = [
            group.name
            for group in (namespace.groups if namespace else ())
            if group.leader is None and current in (group.name, group.name.partition("/")[0])
        ]
        if not names:
            return None
        subject = f"{names[0]} has" if len(names) == 1 else f"{len(names)} partitions have"
        return Banner(
            "bad", f"{subject} no leader", "An election needs a majority of the replicas."
        )
