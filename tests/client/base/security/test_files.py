"""The TLS files of a client are checked for gRPC, when they are loaded and when they change."""

import asyncio
import gc
import ssl
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from kvorum import TLS, CertificateInvalid
from kvorum._base.security import files, handshake
from kvorum._base.security.connection import Security
from kvorum._base.security.der import summarize_pem
from kvorum._base.security.diagnosis import NO_TLS, find_reason
from tests.support.node.foreign_certificates import CLIENT, KEYS, create_ca, issue

DAY = timedelta(days=1)
UNSUPPORTED = [one for one in KEYS if one not in handshake.USUAL_KEY_TYPES]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    create_ca(tmp_path)
    return tmp_path


@pytest.mark.parametrize("key_type", KEYS)
def test_grpc_decides_about_the_key(
    directory: Path, monkeypatch: pytest.MonkeyPatch, key_type: str
) -> None:
    """This also shows that gRPC supports the usual key types, which are not checked otherwise."""
    monkeypatch.setattr(files, "USUAL_KEY_TYPES", ())
    tls = issue(directory, "web", key_type=key_type, usages=[CLIENT])
    if key_type in UNSUPPORTED:
        with pytest.raises(CertificateInvalid, match=f"web.crt .* key type, {key_type}: use RSA"):
            Security(tls)
    else:
        assert Security(tls).files is not None


def test_no_server_is_started_for_a_usual_key_or_under_gevent(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(handshake.grpc, "server")
    Security(issue(directory, "web"))
    monkeypatch.setattr(handshake, "caller_may_block", lambda: False)
    with pytest.raises(CertificateInvalid, match="Ed25519"):
        Security(issue(directory, "web", key_type="Ed25519"))


@pytest.mark.parametrize("lasts", [DAY, 36_500 * DAY])
def test_both_formats_of_times_are_read(directory: Path, lasts: timedelta) -> None:
    issue(directory, "web", lasts=lasts)
    pem = (directory / "web.crt").read_bytes()
    parsed = x509.load_pem_x509_certificate(pem)
    expected = ("P-256", parsed.not_valid_before_utc, parsed.not_valid_after_utc)
    assert summarize_pem("web.crt", pem) == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key_type": "Ed25519"}, "key type, Ed25519"),
        ({"begins_in": DAY}, "is not valid before"),
        ({"begins_in": -2 * DAY, "lasts": DAY}, "expired at"),
    ],
)
def test_an_unusable_renewal_is_ignored(
    directory: Path, caplog: pytest.LogCaptureFixture, options: dict[str, object], message: str
) -> None:
    security = Security(issue(directory, "web"))
    before = security.version
    issue(directory, "web", **options)
    assert security.version == before
    assert message in caplog.text
    issue(directory, "web")
    assert security.version != before


@pytest.mark.parametrize(
    ("server", "client", "reason"),
    [
        ({"key_type": "Ed25519"}, {}, "cannot be used: gRPC does not support its key type, Ed"),
        ({}, {"begins_in": -2 * DAY, "lasts": DAY}, "the client certificate: it expired at"),
    ],
)
async def test_a_failed_connection_is_explained(
    directory: Path, server: dict[str, object], client: dict[str, object], reason: str
) -> None:
    """The server could be a proxy, or a node of an older version."""
    issue(directory, "n1", **server)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "n1.crt", directory / "n1.key")
    async with await asyncio.start_server(
        lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context
    ) as listener:
        address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        assert reason in await find_reason(address, Security(issue(directory, "web", **client)))


def test_a_cancelled_diagnosis_logs_nothing(
    directory: Path, caplog: pytest.LogCaptureFixture
) -> None:
    security = Security(issue(directory, "web"))

    class WithoutTls(asyncio.Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:
            transport.write(b"gRPC speaks first")

    async def cancel_at_each_step() -> None:
        loop = asyncio.get_running_loop()
        async with await loop.create_server(WithoutTls, "127.0.0.1", 0) as listener:
            address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
            for steps in range(10):
                task = asyncio.create_task(find_reason(address, security))
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
            assert await find_reason(address, security) == NO_TLS

    with asyncio.Runner(loop_factory=pytest.importorskip("uvloop").new_event_loop) as runner:
        runner.run(cancel_at_each_step())
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.parametrize(
    "comment", ["# Főtanúsítvány\n".encode(), b"# Z\xfcrich\n", b"\xef\xbb\xbf"]
)
def test_a_ca_file_may_have_any_comments(directory: Path, comment: bytes) -> None:
    """The last case is the byte order mark of a file that was appended to another one."""
    issue(directory, "other", issuer="other", is_ca=True)
    parts = [(directory / name).read_bytes() for name in ("other.crt", "ca.crt")]
    (directory / "both.crt").write_bytes(b"".join(comment + part for part in parts))
    assert len(TLS(ca=directory / "both.crt").context().get_ca_certs()) == 2
