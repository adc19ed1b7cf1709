"""A node with TLS and access control, and callers with different permissions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import kvorum
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._base.security.tls import TLS
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.opening import Opening
from kvorum_node.config import NodeConfig
from tests.support.node.served import config_at, serving

CALLERS = ("anonymous", "stranger", "reader", "writer", "administrator", "node")


@dataclass(frozen=True)
class Certificates:
    """A CA, and certificates for nodes, administrators and clients."""

    directory: Path

    def tls(self, name: str = "", port: int = 0) -> TLS:
        files = {kind: str(self.directory / f"{name}.{kind}") for kind in ("crt", "key")}
        ca = str(self.directory / "ca.crt")
        if not name:
            return TLS(ca=ca, port=port)
        return TLS(ca=ca, cert=files["crt"], key=files["key"], port=port)

    def settings(self, name: str = "n1") -> dict[str, str]:
        return {
            "tls_ca": str(self.directory / "ca.crt"),
            "tls_cert": str(self.directory / f"{name}.crt"),
            "tls_key": str(self.directory / f"{name}.key"),
        }


def create_certificates(directory: Path, nodes: int = 1) -> Certificates:
    files = CertificateDirectory(directory)
    files.create_ca()
    for number in range(1, nodes + 1):
        files.issue(f"n{number}", Kind.NODE, ["127.0.0.1", "localhost", "kvorum"])
    files.issue("root", Kind.ADMINISTRATOR)
    for user in ("reader", "writer"):
        files.issue(user, Kind.CLIENT)
    return Certificates(directory)


@dataclass(frozen=True)
class SecuredNode:
    """One node that requires TLS, with access control and these users:

    stranger    has no permissions
    reader      can read keys that begin with "a:"
    writer      can write keys that begin with "a:"
    """

    config: NodeConfig
    certificates: Certificates
    tokens: dict[str, str]

    @property
    def address(self) -> str:
        return self.config.listen

    def security(self, caller: str) -> Security:
        """The TLS settings and the token of this caller."""
        if caller == "node":
            return Security(self.certificates.tls("n1", self.config.peer_port))
        return Security(self.certificates.tls(), self.tokens.get(caller))

    def store(self, user: str) -> Opening:
        """The store with the token of this user."""
        return kvorum.open(self.address, tls=self.certificates.tls(), token=self.tokens[user])


@asynccontextmanager
async def secured_node(directory: Path, **settings: Any) -> AsyncIterator[SecuredNode]:
    certificates = create_certificates(directory / "certs")
    port, peer_port = free_ports(2)
    config = config_at(
        directory / "n1", port, peer_port=peer_port, **certificates.settings(), **settings
    )
    async with serving(config, Security(certificates.tls())):
        async with AccessAdmin([config.listen], security=Security(certificates.tls())) as admin:
            tokens = await create_users(admin)
            await admin.enable()
        yield SecuredNode(config, certificates, tokens)


async def create_users(admin: AccessAdmin) -> dict[str, str]:
    """Create the users of `SecuredNode`. Returns their tokens."""
    await admin.put_role("reader", read=["a:"])
    await admin.put_role("writer", write=["a:"])
    await admin.put_role("administrator", administrator=True)
    for name in ("stranger", "reader", "writer", "administrator"):
        await admin.put_user(name, roles=() if name == "stranger" else (name,))
    return {
        name: await admin.add_token(name)
        for name in ("stranger", "reader", "writer", "administrator")
    }
