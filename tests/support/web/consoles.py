"""The console for tests: without a network, and on a cluster with access control."""

import asyncio
import html
import re
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

import httpx

import kvorum
from kvorum import KV, TLS, limits
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.console.app import create_app
from kvorum._programs.console.context import Console
from kvorum._programs.console.gate import Secrets
from kvorum._programs.console.monitor import Monitor
from kvorum._programs.console.server import Address, listen, serving
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.local_tls import certificates_of, create_certificates
from tests.support.cluster.clusters import end

ORIGIN = "http://127.0.0.1:7900"
"""The address of a console without a network."""

HTML = "<img src=x onerror=alert(1)><script>alert(2)</script>\"'&amp;"
"""Text that runs a script if a page does not escape it."""

READABLE = "public:"
"""The only prefix that the user `reader` may read."""


@asynccontextmanager
async def web_client(kv: KV, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
    """A client that has the cookie, sends `Origin` and follows redirects, like a browser."""
    secret = Secrets()
    app = create_app(Console(kv, "memory:", **options), secret)
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(app),
        base_url=ORIGIN,
        headers={"Origin": ORIGIN},
        follow_redirects=True,
    ) as client:
        await client.get("/", params={"token": secret.token}, follow_redirects=False)
        yield client


def console_of(kv: KV, **options: Any) -> AbstractAsyncContextManager[Address]:
    """Run a console for a store without nodes."""
    return serving(Console(kv, "memory:", **options), listen("127.0.0.1", 0), "127.0.0.1")


def links(page: httpx.Response, path: str) -> list[str]:
    """The links that begin with the regular expression `path`, without their namespace."""
    found = re.findall(rf'href="(?:/ns/[\w-]+)?({path}[^"]*)"', page.text)
    return [html.unescape(link) for link in found]


def hidden_fields(page: httpx.Response, action: str) -> list[dict[str, str]]:
    """The hidden fields of each form that posts to `action`, in any namespace."""
    field = re.compile(r'type="hidden" name="(\w+)" value="([^"]*)"')
    forms = re.findall(f'(?s)method="post" action="[^"]*{action}".*?</form>', page.text)
    return [{name: html.unescape(value) for name, value in field.findall(form)} for form in forms]


@dataclass(frozen=True)
class GuardedCluster:
    """Three nodes with TLS and access control, and the users `administrator` and `reader`."""

    local: LocalCluster

    @classmethod
    async def start(cls, local: LocalCluster, *flags: str) -> Self:
        await local.up(nodes=3, base_port=0, flags=[*create_certificates(local.directory), *flags])
        cluster = cls(local)
        await cluster.add_user("administrator", administrator=True)
        await cluster.add_user("reader", read=[READABLE])
        async with cluster.admin() as admin:
            await admin.add_token("administrator")  # without one, the user does not count
            await admin.enable()
        return cluster

    def tls(self, user: str) -> TLS:
        """The credentials of a user. A local cluster requires a certificate from every client."""
        files = certificates_of(self.local.directory)
        return TLS(ca=files / "ca.crt", cert=files / f"{user}.crt", key=files / f"{user}.key")

    def open(self, user: str = "administrator", timeout: float = 30) -> KV:
        return kvorum.open(self.local.target, tls=self.tls(user), timeout=timeout)

    def admin(self, user: str = "administrator", node: str = "") -> AccessAdmin:
        """`node` is the only node that the client knows at first."""
        addresses = [one.address for one in self.local.nodes if node in ("", one.name)]
        return AccessAdmin(addresses, security=Security(self.tls(user)))

    async def add_user(self, name: str, **permissions: Any) -> None:
        """Create a user with the arguments of `put_role`, such as `read=["a:"]`."""
        CertificateDirectory(certificates_of(self.local.directory)).issue(name, Kind.CLIENT)
        async with self.admin() as admin:
            await admin.put_role(name, **permissions)
            await admin.put_user(name, roles=[name])

    @asynccontextmanager
    async def emptied(self) -> AsyncIterator[KV]:
        """The store of the administrator, without keys."""
        async with self.open() as kv:
            while await kv.delete_range(start="", limit=limits.MAX_RANGE_RECORDS):
                pass
            yield kv

    @asynccontextmanager
    async def console(
        self,
        user: str,
        *,
        read_only: bool = False,
        port: int = 0,
        timeout: float = 30,
        node: str = "",
    ) -> AsyncIterator[Address]:
        """Run a console with the credentials of a user."""
        async with self.open(user, timeout) as kv, self.admin(user, node) as admin:
            console = Console(kv, self.local.target, Monitor(admin), read_only)
            async with serving(console, listen("127.0.0.1", port), "127.0.0.1") as address:
                yield address


def guarded_cluster(resources: ExitStack, *flags: str) -> GuardedCluster:
    """Start a cluster that ends with the resources."""
    local = LocalCluster(Path(resources.enter_context(TemporaryDirectory())) / "cluster")
    resources.callback(end, local)
    return asyncio.run(GuardedCluster.start(local, *flags))
