"""Resolves the name of a namespace, if the caller may use it. The dispatcher checks the keys.

Rules:

- A user without a permission in a namespace learns nothing about it, not even whether it exists.
- The access rules are in the default group, but the data of another group can be newer than them.
  A node therefore serves other groups only while its rules are *current*: no peer has reported
  newer ones, and after its start it has tried to catch up. This needs no leader of the default
  group.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from kvorum._base.protocol import namespaces
from kvorum.errors import (
    DeadlineExceeded,
    KvorumError,
    NamespaceNotFound,
    NoLeader,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from kvorum_node.access.audit import Audit
from kvorum_node.access.authorizer import Authorizer, Caller
from kvorum_node.group.newest_state import CATCH_UP_SECONDS, wait_for_newest_state
from kvorum_node.listeners import Listeners
from kvorum_node.namespaces.reports import Reports
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, node_name
from kvorumpb.v1.kv_pb2 import Call

_REFRESH_SECONDS: Final = 0.5
_POLL_SECONDS: Final = 0.02


class Gate:
    def __init__(
        self,
        namespace_map: NamespaceMapStore,
        reports: Reports,
        authorizer: Authorizer,
        audit: Audit | None,
        *,
        is_secured: bool,
    ) -> None:
        """Without `is_secured`, access control cannot be enabled."""
        self.changes: Final = Listeners()
        """Called after `rules` have changed."""
        self.rules = authorizer.rules
        self._map = namespace_map
        self._default = namespace_map.group
        self._reports = reports
        self._authorizer = authorizer
        self._audit = audit
        self._name = node_name(namespace_map.group.raft.node)
        self._has_started = not is_secured
        reports.rules_version = self.rules.version

    async def run(self) -> None:
        """Get the rules that have changed while this node was down, or that a crash has lost."""
        if self._has_started:
            return
        with suppress(Unavailable, DeadlineExceeded):
            await wait_for_newest_state(self._default)
        committed = self._default.raft.log.committed
        while self._default.machine.applied < committed:  # noqa: ASYNC110 - only after a start
            await asyncio.sleep(_POLL_SECONDS)
        self._has_started = True
        self.changes.notify()

    def reload(self) -> None:
        """Take the rules from the authorizer, if they have changed."""
        if self.rules is not self._authorizer.rules:
            self.rules = self._authorizer.rules
            self._reports.rules_version = self.rules.version
            self.changes.notify()

    @property
    def is_current(self) -> bool:
        return self._has_started and self.rules.version >= self._reports.newest_rules_version

    async def wait_until_current(self) -> None:
        """Wait until this node has the newest rules. Raises Unavailable if that takes too long."""
        await self.changes.wait_until(lambda: self.is_current, CATCH_UP_SECONDS + _REFRESH_SECONDS)
        if not self.is_current:
            raise Unavailable(
                f"{self._name} does not have the newest users and roles yet, which it gets from"
                " the leader of 'default': retry"
            )

    async def refresh(self) -> None:
        """Get the newest rules and namespace map, if the default group has a reachable leader."""
        if self._default.raft.leader is not None:
            with suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(_REFRESH_SECONDS):
                    await wait_for_newest_state(self._default)

    async def resolve(
        self, reference: str, caller: Caller | None, asked: Iterable[Call | str] = ()
    ) -> tuple[GroupId, ...]:
        """Like View.resolve, but a namespace that is newer than this node's state is found too.

        Args:
            asked: the calls, or the name of the method, which the audit log gets after a denial.

        Raises:
            NamespaceNotFound, PermissionDenied, Unauthenticated
            Unavailable: this node cannot get the newest namespace map or rules.
        """
        try:
            return await self._resolve(reference, caller)
        except (PermissionDenied, Unauthenticated) as denial:
            if self._audit is not None and caller is not None:
                name = reference
                with suppress(NamespaceNotFound):
                    name = self._map.current.name_in(reference)
                for one in asked:
                    self._audit.deny(one, caller.within(name[:80]), denial)
            raise

    async def _resolve(self, reference: str, caller: Caller | None) -> tuple[GroupId, ...]:
        try:
            groups = self.look_up(reference, caller)
        except PermissionDenied:
            await self.refresh()  # the permission may be new
        except NamespaceNotFound:
            if self._map.current.was_dropped(reference):
                raise
            await self._get_newest_map(reference)
        else:
            if groups[0] == DEFAULT_GROUP or caller is None or self.is_current:
                return groups
        if caller is not None:
            await self.wait_until_current()
        return self.look_up(reference, caller)

    def look_up(self, reference: str, caller: Caller | None) -> tuple[GroupId, ...]:
        """Like `resolve`, but only with the state of this node."""
        view = self._map.current
        self.require(caller, view.name_in(reference), reference)
        return view.resolve(reference)

    async def _get_newest_map(self, reference: str) -> None:
        try:
            await wait_for_newest_state(self._default)
        except (Unavailable, DeadlineExceeded) as error:
            raise NoLeader(
                f"{self._name} knows no namespace {reference[:80]!r}, and needs the leader of"
                f" 'default' to tell whether it is new: {error}"
            ) from None

    def require(self, caller: Caller | None, name: str, reference: str = "") -> None:
        """Raise PermissionDenied or Unauthenticated unless the caller may see the namespace.

        The error has only the `reference` that the caller has sent, because that may be an ID.
        """
        if caller is None or not self.rules.enabled:
            return
        if name == namespaces.DEFAULT and not self._map.current.has_had_groups:
            return  # users without roles can read the status of a cluster that has one store
        if not caller.user.allowed_in(name).may_read_something:
            raise PermissionDenied(
                "no role of the user has a permission in the namespace"
                f" {(reference or name)[:80]!r}: grant one with `kvorum role set --namespace`"
            )

    def admits(self, caller: Caller | None, name: str) -> bool:
        """Whether `require` raises no error."""
        try:
            self.require(caller, name)
        except KvorumError:
            return False
        return True
