"""How nodes connect to each other while their certificates change."""

import asyncio
import ssl
from pathlib import Path

import pytest

from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum_node.peers.security import PeerSecurity
from tests.support.node.secured import Certificates


@pytest.fixture
def files(tmp_path: Path) -> CertificateDirectory:
    files = CertificateDirectory(tmp_path)
    files.create_ca()
    files.issue("n1", Kind.NODE, ["127.0.0.1"])
    files.issue("n2", Kind.NODE, ["elsewhere"])
    return files


async def test_a_rejected_certificate_does_not_separate_nodes_either(
    files: CertificateDirectory, caplog: pytest.LogCaptureFixture
) -> None:
    """With TLS 1.3, the other node rejects it only after the handshake."""
    other = CertificateDirectory(files.path / "other")
    other.create_ca()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.path / "n1.crt", files.path / "n1.key")
    context.load_verify_locations(other.path / "ca.crt")
    context.verify_mode = ssl.CERT_REQUIRED
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server:
        security = PeerSecurity(Certificates(files.path).tls("n1"), is_optional=True)
        assert await security.find_plain_address(address) == address
        assert "without TLS, because it rejects the client" in caplog.text


@pytest.mark.parametrize("kind", [Security, PeerSecurity])
def test_unusable_files_do_not_replace_good_ones(
    files: CertificateDirectory, caplog: pytest.LogCaptureFixture, kind: type[Security]
) -> None:
    """A call must not fail while the files are being replaced."""
    security = kind(Certificates(files.path).tls("n1"))
    (files.path / "n1.key").write_text("no key")
    for _ in range(3):
        _, after = security.route("127.0.0.1:7100")
        assert after is not None
    assert caplog.text.count("the new certificate is not used") == 1
    files.issue("n1", Kind.NODE, ["127.0.0.1"])


async def test_a_wrong_certificate_does_not_separate_nodes_while_tls_is_optional(
    files: CertificateDirectory, caplog: pytest.LogCaptureFixture
) -> None:
    """The log shows the problem to the operator before TLS is required."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.path / "n2.crt", files.path / "n2.key")
    server = await asyncio.start_server(
        lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context
    )
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server:
        optional = PeerSecurity(Certificates(files.path).tls("n1"), is_optional=True)
        assert await optional.find_plain_address(address) == address
        assert optional.route(address) == (address, None)
        assert (
            "is reached without TLS, because it shows a certificate that is not trusted"
            in caplog.text
        )
        required = PeerSecurity(Certificates(files.path).tls("n1"))
        assert await required.find_plain_address(address) is None
        assert required.route(address)[1] is not None
