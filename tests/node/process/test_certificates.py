"""The certificate of a node: checked at the start, and loaded again while the node serves."""

import asyncio
import logging
import os
import shutil
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from kvorum._base.security import certificates as module
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._base.security.handshake import NotYetValid
from kvorum._base.security.tls import TLS
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import CertificateInvalid, KvorumError, NoNodeReachable
from kvorum_node.config import NodeConfig
from kvorum_node.node import Node
from kvorum_node.process import server
from kvorum_node.process.certificates import NodeCertificate
from tests.support.node.secured import Certificates, secured_node
from tests.support.node.served import config_at

pytestmark = pytest.mark.slow


@pytest.fixture
def files(tmp_path: Path) -> CertificateDirectory:
    """A CA and the certificate n1."""
    files = CertificateDirectory(tmp_path / "certs")
    files.create_ca()
    files.issue("n1", Kind.NODE, ["127.0.0.1"])
    return files


def expire(files: CertificateDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_CLOCKS_DIFFER", timedelta(days=3))
    files.issue("n1", Kind.NODE, ["127.0.0.1"], days=-1)


def postpone(files: CertificateDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_CLOCKS_DIFFER", timedelta(days=-1))
    files.issue("n1", Kind.NODE, ["127.0.0.1"])


def sign_elsewhere(files: CertificateDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    del monkeypatch
    other = CertificateDirectory(files.path / "other")
    other.create_ca()
    other.issue("n1", Kind.NODE, ["127.0.0.1"])
    for name in ("n1.crt", "n1.key"):
        shutil.copy(other.path / name, files.path / name)


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (expire, "n1.crt expired at"),
        (postpone, "n1.crt is not valid before .*: is the clock of this machine right"),
        (sign_elsewhere, "n1.crt was not signed by a CA in .*ca.crt"),
    ],
)
def test_a_certificate_that_others_would_reject_is_refused(
    files: CertificateDirectory,
    monkeypatch: pytest.MonkeyPatch,
    spoil: Callable[[CertificateDirectory, pytest.MonkeyPatch], None],
    message: str,
) -> None:
    NodeCertificate(Certificates(files.path).tls("n1"))
    spoil(files, monkeypatch)
    with pytest.raises(CertificateInvalid, match=message):
        NodeCertificate(Certificates(files.path).tls("n1"))


def test_it_warns_before_it_expires(files: CertificateDirectory) -> None:
    assert NodeCertificate(Certificates(files.path).tls("n1")).warning == ""
    files.issue("n1", Kind.NODE, ["127.0.0.1"], days=10)
    certificate = NodeCertificate(Certificates(files.path).tls("n1"))
    assert "expires in 9 days: renew it" in certificate.warning
    assert certificate.expires_at < datetime.now(UTC) + timedelta(days=10)


def test_other_cas_in_the_file_are_ignored(
    files: CertificateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old CA certificate may have expired after all certificates were replaced."""
    monkeypatch.setattr(module, "_CLOCKS_DIFFER", timedelta(days=3))
    old = CertificateDirectory(files.path / "old")
    old.create_ca(days=-1)
    with (files.path / "ca.crt").open("ab") as file:
        file.write((old.path / "ca.crt").read_bytes())
    certificate = NodeCertificate(Certificates(files.path).tls("n1"))
    assert certificate.expires_at > datetime.now(UTC) + timedelta(days=300)


@pytest.mark.parametrize(("error", "status"), [(CertificateInvalid, 2), (NotYetValid, 1)])
def test_the_exit_status_says_whether_a_restart_helps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[KvorumError], status: int
) -> None:
    def fail(_: NodeConfig) -> None:
        raise error("no")

    monkeypatch.setattr(server, "_run_loop", fail)
    monkeypatch.setattr(server.logs, "configure", lambda **_: None)  # other tests read the log
    assert server.run(config_at(tmp_path, *free_ports(1))) == status


def test_it_warns_if_it_is_not_for_nodes(files: CertificateDirectory) -> None:
    """A single node works with such a certificate, for example from a public CA."""
    files.issue("n1", Kind.ADMINISTRATOR, ["127.0.0.1"])
    certificate = NodeCertificate(Certificates(files.path).tls("n1"))
    assert "n1.crt lacks the URI urn:kvorum:node: other nodes reject it" in certificate.warning


async def test_a_bad_file_does_not_replace_a_good_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A valid new certificate applies to the next connection, without a restart."""
    monkeypatch.setattr("kvorum._base.security.files.WAIT_SECONDS", 60.0)
    caplog.set_level(logging.INFO, "kvorum.node")
    async with secured_node(tmp_path) as node:
        path = node.certificates.directory
        original = (path / "n1.crt").read_bytes()

        async def connect(ca: Path) -> None:
            security = Security(TLS(ca=ca), node.tokens["administrator"])
            async with ClusterAdmin([node.address], security=security) as admin:
                await admin.status(node.address)

        (path / "n1.crt").write_text("no certificate")
        await connect(path / "ca.crt")
        assert "the new certificate is not used" in caplog.text

        (path / "n1.crt").write_bytes(original)
        old_ca = shutil.copy(path / "ca.crt", tmp_path / "old.crt")
        for name in ("ca.crt", "ca.key"):
            (path / name).unlink()
        files = CertificateDirectory(path)
        files.create_ca()
        files.issue("n1", Kind.NODE, ["127.0.0.1"])
        await connect(path / "ca.crt")
        with pytest.raises(NoNodeReachable, match="not trusted"):
            await connect(old_ca)


@pytest.mark.parametrize(
    ("hosts", "address", "is_valid"),
    [
        (["h1"], "h1:7100", True),
        (["H1.example.org"], "h1.example.org:7100", True),
        (["*.example.org"], "h1.example.org:7100", True),
        (["*.example.org"], "h1.eu.example.org:7100", False),
        (["h2", "10.0.0.1"], "h1:7100", False),
        (["h1"], "10.0.0.1:7100", False),
        (["::1"], "[::1]:7100", True),
        (["h1"], "", True),
    ],
)
def test_it_warns_if_it_is_not_for_the_address_of_the_node(
    files: CertificateDirectory, hosts: list[str], address: str, is_valid: bool
) -> None:
    files.issue("n1", Kind.NODE, hosts)
    warning = NodeCertificate(Certificates(files.path).tls("n1"), address).warning
    assert ("where others reach this node" in warning) is not is_valid


async def test_a_node_without_a_leader_says_which_certificate_it_rejects(
    files: CertificateDirectory, tmp_path: Path
) -> None:
    other = CertificateDirectory(tmp_path / "other")
    other.create_ca()
    async with secured_node(tmp_path / "peer") as peer:
        node = SimpleNamespace(
            missing_members={2: peer.address}, security=Security(Certificates(other.path).tls())
        )
        explanation = await server._explain_connections(cast("Node", node))
        command = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "kvorum", "status", "--target", peer.address),
            env={**os.environ, "KVORUM_TLS_CA": str(other.path / "ca.crt")},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        printed = (await command.communicate())[0].decode()
    expected = f"no connection to n2={peer.address}: {peer.address} shows a certificate that is not"
    assert expected in explanation
    assert "certificate that is not" in printed
    assert "ssl_transport" not in printed  # no log line is from gRPC
