"""Manages users, roles and tokens, for the command line and for programs.

    async with AccessAdmin(["h1:7100", "h2:7100"]) as admin:
        await admin.put_role("app", write=["app:"])
        await admin.put_role("app", write=[""], namespace="shop")
        await admin.put_user("web", roles=["app"])
        token = await admin.add_token("web")

The caller must be an administrator, or access control must be disabled.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Final

from kvorum._base.protocol.namespaces import DEFAULT, check_name
from kvorum._base.security.tokens import create_token
from kvorum._programs.admin.cluster import STATUS_TIMEOUT_SECONDS, ClusterAdmin
from kvorum.errors import DeadlineExceeded, InvalidArgument, Unavailable
from kvorumpb.v1 import access_pb2
from kvorumpb.v1.access_pb2 import AccessChange, AccessRole, AccessRules, AccessUser, Permission

CHANGE_TIMEOUT_SECONDS: Final = 15.0
APPLY_TIMEOUT_SECONDS: Final = 5.0
"""How long a change waits for nodes that lag behind."""

_LOOK_SECONDS: Final = 0.02


class AccessAdmin(ClusterAdmin):
    """Manages users, roles and tokens. Changes return when all nodes that answer enforce them."""

    async def rules(self) -> AccessRules:
        """Return all users and roles, without the hashes of the tokens."""
        response = await self._call(
            await self.find_leader(),
            "GetAccess",
            access_pb2.GetAccessRequest(),
            access_pb2.GetAccessResponse,
            service="Access",
            timeout=CHANGE_TIMEOUT_SECONDS,
        )
        return response.rules

    async def caller(self) -> access_pb2.GetCallerResponse:
        """Return which user the caller is for the cluster, and the roles of this user."""
        ask = partial(
            self._call,
            method="GetCaller",
            request=access_pb2.GetCallerRequest(),
            response_type=access_pb2.GetCallerResponse,
            service="Access",
        )
        # A user who has permissions only in other namespaces may not ask for the leader.
        for address in dict.fromkeys((*self.addresses, *self._cluster.members)):
            with suppress(Unavailable, DeadlineExceeded):
                return await ask(address, timeout=STATUS_TIMEOUT_SECONDS)
        return await ask(await self.find_leader(), timeout=CHANGE_TIMEOUT_SECONDS)

    async def enable(self) -> None:
        """Enable access control: nodes check credentials and permissions from now on.

        Raises AccessChangeRefused if there is no administrator.
        """
        await self.change(AccessChange(enabled=True))

    async def disable(self) -> None:
        """Disable access control: everybody who can connect may do everything."""
        await self.change(AccessChange(enabled=False))

    async def put_role(
        self,
        name: str,
        *,
        read: Iterable[str | bytes] = (),
        write: Iterable[str | bytes] = (),
        administrator: bool = False,
        namespace: str | None = None,
    ) -> None:
        """Create or replace a role.

        Args:
            read, write: prefixes of keys. Permission to write includes permission to read.
            administrator: allow everything, in all namespaces.
            namespace: where the prefixes apply. The role keeps its permissions in other namespaces.
                None: they apply in `default`, and replace all permissions of the role.
        """
        other = "" if namespace is None or namespace == DEFAULT else check_name(namespace)
        if other and administrator:
            raise InvalidArgument(
                "an administrator has all permissions in all namespaces: to allow everything"
                f" in {namespace!r}, grant writing with an empty prefix"
            )
        permissions = [
            Permission(prefix=_encode(prefix), level=level, namespace=other)
            for level, prefixes in ((Permission.READ, read), (Permission.WRITE, write))
            for prefix in prefixes
        ]
        role = AccessRole(name=name, administrator=administrator, permissions=permissions)
        await self.change(AccessChange(put_role=role, only_namespace=namespace or ""))

    async def remove_role(self, name: str) -> None:
        await self.change(AccessChange(remove_role=name))

    async def put_user(self, name: str, *, roles: Iterable[str] = ()) -> None:
        """Create a user, or replace the roles of a user."""
        await self.change(AccessChange(put_user=AccessUser(name=name, roles=roles)))

    async def remove_user(self, name: str) -> None:
        """Delete a user and all tokens of the user."""
        await self.change(AccessChange(remove_user=name))

    async def add_token(self, user: str, *, expires_at: datetime | None = None) -> str:
        """Create a token, and return it. The cluster stores only its hash."""
        if expires_at is not None and expires_at.tzinfo is None:
            raise InvalidArgument("expires_at needs a time zone")
        expire_time_ms = 0 if expires_at is None else round(expires_at.timestamp() * 1000)
        token, stored = create_token(expire_time_ms)
        await self.change(AccessChange(add_tokens=AccessUser(name=user, tokens=[stored])))
        return token

    async def revoke_token(self, token_id: str) -> None:
        """Revoke a token.

        Pass the whole token, or one of the IDs that `rules` lists.
        """
        await self.change(AccessChange(revoke_token=token_id))

    async def change(self, change: AccessChange) -> None:
        """Make one change as access.proto describes it. The other methods are shortcuts."""
        response = await self._call_leader(
            "ChangeAccess",
            access_pb2.ChangeAccessRequest(change=change),
            access_pb2.ChangeAccessResponse,
            service="Access",
            timeout=CHANGE_TIMEOUT_SECONDS,
        )
        await self._wait_until_applied(response.index)

    async def _wait_until_applied(self, index: int) -> None:
        """Wait for all nodes that answer. The others catch up before they deny a call."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + APPLY_TIMEOUT_SECONDS
        while loop.time() < deadline:
            answers = (await self.survey(timeout=STATUS_TIMEOUT_SECONDS)).answers.values()
            if all(status.applied_index >= index for status in answers):
                return
            await asyncio.sleep(_LOOK_SECONDS)


def _encode(prefix: str | bytes) -> bytes:
    return prefix.encode() if isinstance(prefix, str) else prefix
