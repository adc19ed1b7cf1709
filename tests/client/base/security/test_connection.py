"""TLS connections: error messages name the problem."""

import asyncio
import os
import shutil
import socket
import ssl
import sys
import threading
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime, timedelta
from itertools import repeat
from pathlib import Path

import grpc
import pytest
import pytest_asyncio

import kvorum
from kvorum import TLS, CertificateInvalid, InvalidArgument, InvalidToken, Unauthenticated
from kvorum._base.network.channels import connect
from kvorum._base.security import certificates as module
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security, read_token
from kvorum._base.security.diagnosis import find_tls_problem
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum.errors import KvorumError, NoNodeReachable
from tests.support.node.secured import SecuredNode, secured_node

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SecuredNode]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvorum_node.services.observer.ANONYMOUS_SECONDS", 0.5)
        async with secured_node(tmp_path_factory.mktemp("secured")) as node:
            yield node


async def failure_of(node: SecuredNode, security: Security) -> str:
    """Return the error of an administrator and a store. Both must contain the same reason."""
    async with ClusterAdmin([node.address], security=security) as admin:
        with pytest.raises(NoNodeReachable) as refused:
            await admin.status(node.address)
    tls = security.tls or False
    async with kvorum.open(f"kvorum://{node.address}", tls=tls, timeout=2) as kv:
        with pytest.raises(NoNodeReachable) as unreachable:
            await kv.get("a")
    reason = str(refused.value).partition(" ")[2]
    assert reason in str(unreachable.value)
    return reason


async def test_without_tls(node: SecuredNode) -> None:
    reason = await failure_of(node, Security())
    assert reason == "requires TLS: set tls, or the variable KVORUM_TLS_CA"


async def test_with_another_ca(node: SecuredNode, tmp_path: Path) -> None:
    CertificateDirectory(tmp_path).create_ca()
    reason = await failure_of(node, Security(TLS(ca=tmp_path / "ca.crt")))
    assert reason.startswith("shows a certificate that is not trusted: ")


async def test_with_another_name(node: SecuredNode) -> None:
    ca = node.certificates.tls().ca
    reason = await failure_of(node, Security(TLS(ca=ca, server_name="elsewhere")))
    assert "Hostname mismatch" in reason


async def test_without_the_certificate_that_a_port_requires(node: SecuredNode) -> None:
    security = Security(node.certificates.tls(port=node.config.peer_port))
    async with ClusterAdmin([node.address], security=security) as admin:
        with pytest.raises(NoNodeReachable, match="requires a client certificate"):
            await admin.status(node.address)


async def test_with_a_certificate_of_another_ca(node: SecuredNode, tmp_path: Path) -> None:
    other = CertificateDirectory(tmp_path)
    other.create_ca()
    other.issue("ann", Kind.ADMINISTRATOR)
    ca = node.certificates.tls().ca
    files = {"cert": tmp_path / "ann.crt", "key": tmp_path / "ann.key"}
    security = Security(TLS(ca=ca, **files, port=node.config.peer_port))
    async with ClusterAdmin([node.address], security=security) as admin:
        with pytest.raises(NoNodeReachable, match="does not accept the client certificate"):
            await admin.status(node.address)


async def test_nothing_is_wrong_with_a_node_that_works(node: SecuredNode) -> None:
    """A connection that was lost must not be explained by TLS."""
    context = node.certificates.tls().context()
    assert await find_tls_problem(node.address, context, "127.0.0.1") == ""


async def test_a_health_check_without_a_request_ends(node: SecuredNode) -> None:
    """It needs no credentials, so it must not take the place of other calls for long."""
    async with connect(node.address, node.security("anonymous")) as channel:
        call = channel.stream_unary("/grpc.health.v1.Health/Check")()
        assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_to_a_port_without_tls(node: SecuredNode) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server, ClusterAdmin([address], security=Security(node.certificates.tls())) as admin:
        with pytest.raises(NoNodeReachable, match="does not use TLS"):
            await admin.status(address)


async def test_a_missing_token_fails_at_once(node: SecuredNode) -> None:
    tls = node.certificates.tls()
    async with kvorum.open(f"kvorum://{node.address}", tls=tls, timeout=60) as kv:
        with pytest.raises(Unauthenticated, match="requires a token"):
            await kv.get("a:1")


@pytest.mark.parametrize("token", ["kvorum_000000000000_" + "x" * 43, "Bearer x", "secret"])
async def test_an_invalid_token_fails_at_once(node: SecuredNode, token: str) -> None:
    """The call does not wait for its timeout, and the message does not contain the secret."""
    target = f"kvorum://{node.address}"
    async with kvorum.open(target, tls=node.certificates.tls(), token=token, timeout=60) as kv:
        with pytest.raises(Unauthenticated) as refused:
            await kv.get("a:1")
        with pytest.raises(Unauthenticated):
            await kv.put("a:1", 1)
        with pytest.raises(Unauthenticated):
            await kv.watch("a:1").__aenter__()
    assert "xxx" not in str(refused.value)
    assert "secret" not in str(refused.value)


async def test_a_store_uses_the_variables(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_bytes(b"\xef\xbb\xbf" + node.tokens["writer"].encode() + b"\r\n")
    monkeypatch.setenv("KVORUM_TLS_CA", str(node.certificates.tls().ca))
    monkeypatch.setenv("KVORUM_TOKEN_FILE", str(file))
    async with kvorum.open(f"kvorum://{node.address}") as kv:
        await kv.put("a:variable", 1)
    async with kvorum.open(f"kvorum://{node.address}", token=lambda: node.tokens["reader"]) as kv:
        entry = await kv.get("a:variable")
        assert entry is not None
        with pytest.raises(kvorum.PermissionDenied, match="allows to write"):
            await kv.put("a:variable", 2)


async def test_each_call_reads_the_token_file(node: SecuredNode, tmp_path: Path) -> None:
    (file := tmp_path / "token").write_text("revoked")
    security = Security(node.certificates.tls(), file)
    async with ClusterAdmin([node.address], security=security) as admin:
        file.unlink()
        with pytest.raises(KvorumError, match="cannot read the token") as raised:
            await admin.status(node.address)
        assert raised.value.retryable
        file.write_text(node.tokens["administrator"])
        assert await admin.status(node.address)


async def test_a_process_forks_after_its_token_file_was_missing(
    node: SecuredNode, tmp_path: Path
) -> None:
    program = """
import contextlib, os, pathlib, sys, kvorum
address, ca, path, token = sys.argv[1:]
(file := pathlib.Path(path)).write_text(token)
with kvorum.open_sync(address, tls=ca, token=file, timeout=3) as kv:
    kv.get("a:1", timeout=30)
    file.unlink()
    with contextlib.suppress(kvorum.NoNodeReachable), kv.watch("a:1"):
        sys.exit("the watch has begun without a token")
    file.write_text(token)
    if not os.fork():
        kv.get("a:1", timeout=30)
        os._exit(0)
    assert os.wait()[1] == 0
"""
    arguments = node.address, node.certificates.tls().ca, tmp_path / "token", node.tokens["reader"]
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, *arguments)
    assert await process.wait() == 0


async def test_a_certificate_is_shown_at_the_peer_port(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other port ignores it."""
    target, port = f"kvorum://{node.address}", node.config.peer_port
    async with kvorum.open(target, tls=node.certificates.tls("writer")) as kv:
        with pytest.raises(Unauthenticated, match="ports do not accept client certificates"):
            await kv.put("a:certified", 1)
    async with kvorum.open(target, tls=node.certificates.tls("writer", port)) as kv:
        assert await kv.put("a:certified", 1)
    for name, file in {"ca": "ca.crt", "cert": "writer.crt", "key": "writer.key"}.items():
        path = node.certificates.directory / file
        monkeypatch.setenv(f"KVORUM_TLS_{name.upper()}", str(path))
    monkeypatch.setenv("KVORUM_PEER_PORT", str(port))
    async with kvorum.open(target) as kv:
        assert await kv.put("a:certified", 2)


async def test_a_watch_ends_when_the_permission_does(node: SecuredNode) -> None:
    tls, target = node.certificates.tls(), f"kvorum://{node.address}"
    async with (
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        kvorum.open(target, tls=tls, token=node.tokens["stranger"]) as kv,
        kvorum.open(target, tls=tls, token=node.tokens["writer"]) as writer,
    ):
        await admin.put_user("stranger", roles=["reader"])
        async with kv.watch(prefix="a:watched") as watch:
            await writer.put("a:watched:1", 1)
            changes = await anext(aiter(watch))
            assert changes is not None
            await admin.put_user("stranger")
            await writer.put("a:watched:2", 1)
            with pytest.raises(kvorum.PermissionDenied):
                await anext(aiter(watch))


async def test_a_blocking_store_closes_after_a_write_to_an_ended_watch(node: SecuredNode) -> None:
    tls, run = node.certificates.tls(), asyncio.to_thread
    async with (
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        node.store("writer") as writer,
    ):
        await admin.put_user("stranger", roles=["reader"])
        kv = await run(kvorum.open_sync, node.address, tls=tls, token=node.tokens["stranger"])
        unread, read = [await run(kv.watch("a:ended").__enter__) for _ in range(2)]
        for number in range(5):
            await writer.put("a:ended", number)
            await run(next, iter(read))
        await admin.put_user("stranger")
        with pytest.raises(kvorum.PermissionDenied):
            await run(list, read)
        with pytest.raises(kvorum.PermissionDenied):  # as soon as its end has arrived
            await run(list, map(unread.request_progress, repeat(0, 10_000)))
        (closing := threading.Thread(target=kv.close, daemon=True)).start()
        await run(closing.join, 30)
        assert not closing.is_alive()


async def test_garbage_and_idle_connections_do_no_harm(node: SecuredNode) -> None:
    """Random bytes, handshakes that break off, and connections that say nothing."""
    host, _, port = node.address.rpartition(":")
    idle = [socket.create_connection((host, int(port))) for _ in range(200)]
    for number in range(100):
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(os.urandom(1 + 37 * number))
    context = ssl.create_default_context()
    hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="localhost").do_handshake()
    for connection in idle[:100]:
        connection.sendall(hello.read(100) or b"\x16")
    tls = node.certificates.tls()
    async with kvorum.open(f"kvorum://{node.address}", tls=tls, token=node.tokens["writer"]) as kv:
        assert await kv.put("a:1", 1)
    for connection in idle:
        connection.close()


# Files and tokens.


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda path: (path / "a.key").unlink(), "a.key: No such file"),
        (lambda path: (path / "ca.crt").unlink(), "ca.crt: No such file"),
        (lambda path: (path / "a.crt").write_text("x"), "a.crt or .* is not a certificate"),
        (lambda path: shutil.copy(path / "b.key", path / "a.key"), "a.key is not the key of"),
        (lambda path: (path / "ca.crt").write_text(""), "ca.crt has no certificates"),
        (lambda path: (path / "ca.crt").write_bytes(b"\xff"), "ca.crt has no certificates"),
    ],
)
@pytest.mark.asyncio(loop_scope="module")
async def test_a_file_that_cannot_be_used_is_named(
    tmp_path: Path, change: Callable[[Path], object], message: str
) -> None:
    certificates = CertificateDirectory(tmp_path)
    certificates.create_ca()
    certificates.issue("a", Kind.CLIENT)
    certificates.issue("b", Kind.CLIENT)
    tls = TLS(ca=tmp_path / "ca.crt", cert=tmp_path / "a.crt", key=tmp_path / "a.key")
    Security(tls)
    change(tmp_path)
    with pytest.raises(CertificateInvalid, match=message):
        Security(tls)


async def test_wrong_arguments() -> None:
    with pytest.raises(CertificateInvalid, match="key is missing"):
        TLS(cert="a.crt")
    with pytest.raises(InvalidArgument, match="only sent over TLS"):
        Security(None, "kvorum_x")
    for environment in ({"KVORUM_TLS": "maybe"}, {"KVORUM_TOKEN": "x"}):
        with pytest.raises(KvorumError, match="KVORUM_TLS"):
            Security.from_environment(environment)
    for token in ("", "a b", "\n", "ä"):
        with pytest.raises(InvalidToken):
            read_token(token)
    with pytest.raises(InvalidToken, match="No such file"):
        read_token(Path("does-not-exist"))
    assert read_token(' "Bearer x"\n') == "x"


async def test_renewed_certificates_keep_their_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = CertificateDirectory(tmp_path)
    certificates.create_ca(days=20)
    before = certificates.issue("n1", Kind.NODE, ["h1:7100", "10.0.0.1", "[::1]:7100"], days=10)
    assert before.hosts == ("h1", "10.0.0.1", "::1")
    monkeypatch.setattr(module, "CA_DAYS", 100)
    renewed = certificates.renew(within_days=30)
    assert [(one.name, one.hosts) for one in renewed] == [("kvorum CA", ()), ("n1", before.hosts)]
    assert all(one.expires_at > datetime.now(UTC) + timedelta(days=90) for one in renewed)
    assert certificates.renew(within_days=30) == []
    for name in ("ca.key", "n1.key"):
        assert (tmp_path / name).stat().st_mode & 0o77 == 0
    for name, hosts in (("../x", ["h"]), ("ca", ["h"]), ("n2", []), ("n2", ["a b"])):
        with pytest.raises(InvalidArgument):
            certificates.issue(name, Kind.NODE, hosts)
