"""A node with certificates of another CA: gRPC must be able to use them."""

import asyncio
import threading
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from kvorum import CertificateInvalid
from kvorum._base.security import files, handshake
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.peers.security import PeerSecurity
from kvorum_node.process import certificates as process_certificates
from kvorum_node.process.certificates import NodeCertificate
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.foreign_certificates import CLIENT, SERVER, create_ca, issue
from tests.support.node.secured import Certificates
from tests.support.node.served import config_at, serving

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("ca", "options", "message"),
    [
        ("P-256", {"key_type": "Ed25519"}, "n1.crt cannot be used: .* key type, Ed25519"),
        ("P-256", {"key_type": "P-521"}, "n1.crt cannot be used: .* key type, P-521"),
        ("secp256k1", {}, "gRPC cannot use .*n1.crt with .*ca.crt: .*issuer public key"),
    ],
)
def test_a_certificate_that_grpc_cannot_use_is_refused(
    tmp_path: Path, ca: str, options: dict[str, Any], message: str
) -> None:
    create_ca(tmp_path, ca)
    with pytest.raises(CertificateInvalid, match=message):
        NodeCertificate(issue(tmp_path, "n1", **options))


@pytest.mark.parametrize(
    ("intermediate", "usages", "warning"),
    [
        ((), (), ""),
        ((), (SERVER,), "n1.crt lacks the extended key usage clientAuth"),
        ((), (CLIENT,), "n1.crt lacks the extended key usage serverAuth"),
        ((SERVER,), (SERVER, CLIENT), "does its CA allow the usage clientAuth?"),
    ],
)
def test_it_warns_about_a_missing_usage(
    tmp_path: Path, intermediate: Any, usages: Any, warning: str
) -> None:
    create_ca(tmp_path, "Ed25519")  # gRPC can verify the signatures of such a CA
    issue(tmp_path, "middle", is_ca=True, usages=intermediate)
    issue(tmp_path, "n1", issuer="middle", usages=usages)
    with (tmp_path / "n1.crt").open("ab") as chain:
        chain.write((tmp_path / "middle.crt").read_bytes())
    found = NodeCertificate(Certificates(tmp_path).tls("n1")).warning
    assert warning in found if warning else found == ""


def test_a_node_starts_if_the_handshake_cannot_be_tried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A network namespace need not have a loopback interface."""

    def fail(*_: object) -> None:
        raise OSError("Network is unreachable")

    monkeypatch.setattr(handshake.socket, "create_server", fail)
    create_ca(tmp_path)
    assert NodeCertificate(issue(tmp_path, "n1")).warning == ""
    with pytest.raises(CertificateInvalid, match="P-521"):
        NodeCertificate(issue(tmp_path, "n1", key_type="P-521"))


@pytest.mark.slow
async def test_an_unusable_renewal_does_not_break_a_running_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The CA file has only the intermediate certificate, which peers must accept, too."""
    create_ca(tmp_path)
    issue(tmp_path, "middle", is_ca=True)
    tls = issue(tmp_path, "n1", issuer="middle")
    settings = {"tls_ca": str(tls.ca), "tls_cert": str(tls.cert), "tls_key": str(tls.key)}
    config = config_at(tmp_path / "data", *free_ports(1), **settings)
    peer = PeerSecurity(tls, is_optional=True)

    async def ask() -> None:
        async with ClusterAdmin([config.listen], security=peer) as admin:
            await admin.status(config.listen, timeout=60)

    async with serving(config, Security(tls)):
        for options, message in (
            ({"key_type": "Ed25519"}, "key type, Ed25519"),
            ({"begins_in": timedelta(days=1)}, "is not valid before"),
            ({"usages": [CLIENT]}, "serverAuth"),
            ({"usages": [SERVER]}, "clientAuth"),
        ):
            issue(tmp_path, "n1", issuer="middle", **options)
            await asyncio.gather(*(ask() for _ in range(3)))
            assert await peer.find_plain_address(config.listen) is None
            await eventually(lambda message=message: message in caplog.text)


async def test_connections_do_not_wait_for_a_slow_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would occupy the threads of gRPC, which the handshake of the check needs."""
    create_ca(tmp_path)
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda _, fetch, __: fetch)
    fetch: Any = NodeCertificate(issue(tmp_path, "n1")).credentials(requires_certificate=False)
    load, connected = process_certificates.load_node_files, threading.Event()

    def load_slowly(*arguments: Any) -> object:
        connected.wait(DEADLINE_SECONDS)
        return load(*arguments)

    monkeypatch.setattr(process_certificates, "load_node_files", load_slowly)
    issue(tmp_path, "n1")
    assert fetch() is None  # the old certificate
    connected.set()
    await eventually(lambda: fetch() is not None)


@pytest.mark.slow
async def test_a_renewal_is_used_when_it_becomes_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of gRPC lags a few milliseconds behind that of Python. Here it lags a second."""
    ahead = Mock(now=lambda zone: datetime.now(zone) + timedelta(seconds=1))
    monkeypatch.setattr(files, "datetime", ahead)
    monkeypatch.setattr(files, "RETRY_SECONDS", 0.05)
    create_ca(tmp_path)
    tls = issue(tmp_path, "n1", lasts=timedelta(days=30))
    certificate, peer, client = NodeCertificate(tls), PeerSecurity(tls), Security(tls)

    def states() -> tuple[object, ...]:
        return certificate.expires_at, peer.version, client.version

    before = states()
    issue(tmp_path, "n1", begins_in=timedelta(seconds=2))
    await eventually(lambda: all(a != b for a, b in zip(before, states(), strict=True)))
    assert certificate.warning == ""


@pytest.mark.parametrize("host", ["*.example.org", "*.kvorum", "::1", "h_1"])
def test_the_handshake_accepts_every_kind_of_name(tmp_path: Path, host: str) -> None:
    directory = CertificateDirectory(tmp_path)
    directory.create_ca()
    directory.issue("n1", Kind.NODE, [host])
    assert NodeCertificate(Certificates(tmp_path).tls("n1")).warning == ""
