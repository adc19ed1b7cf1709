"""TLS on both ports of the gateway, and the permissions of its callers."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
import pytest_asyncio

from kvorum import TLS, limits
from kvorum._base.security.tokens import create_token, token_id
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.etcd.server import users
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.etcd.server.users import Target
from kvorum.errors import InvalidArgument, Unauthenticated
from kvorumpb.etcd import etcd_pb2 as pb
from tests.support.etcd.gateways import b64, channel_to, gateway, outcome
from tests.support.node.secured import SecuredNode, create_certificates, secured_node
from tools.support.plain_http import until

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

PUT = pb.PutRequest(key=b"a:1")
DENIED = "PERMISSION_DENIED etcdserver: permission denied"
INVALID = "UNAUTHENTICATED etcdserver: invalid auth token"
NOBODY = "INVALID_ARGUMENT etcdserver: user name is empty"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path_factory.mktemp("secured")) as secured:
        yield secured


def target_of(node: SecuredNode, certificate: str = "") -> Target:
    tls = node.certificates.tls(certificate, node.config.peer_port if certificate else 0)
    return Target(f"kvorum://{node.address}", addresses=(node.address,), tls=tls)


def client(url: str, tls: TLS | None = None) -> httpx.AsyncClient:
    verify = True if tls is None else tls.context()
    return httpx.AsyncClient(base_url=url, verify=verify, trust_env=False, timeout=60)


async def test_a_call_has_the_permissions_of_its_user_and_never_those_of_the_gateway(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway has the certificate and the token of administrators."""
    monkeypatch.setenv("KVORUM_TOKEN", node.tokens["administrator"])
    async with gateway(target_of(node, "root")) as urls, channel_to(urls.grpc) as channel:
        assert await outcome(channel, "Cluster/MemberList", b"") == "OK"
        for token, expected in (
            ("", NOBODY),
            ("garbage", INVALID),
            (create_token()[0], INVALID),
            (node.tokens["reader"], DENIED),
            (node.tokens["writer"], "OK"),
        ):
            assert await outcome(channel, "KV/Put", PUT, token=token) == expected
        other = pb.PutRequest(key=b"b:1")
        assert await outcome(channel, "KV/Put", other, token=node.tokens["writer"]) == DENIED
        async with AccessAdmin([node.address], security=node.security("administrator")) as admin:
            token = await admin.add_token("writer")
            assert await outcome(channel, "KV/Put", PUT, authorization=token) == "OK"
            await admin.revoke_token(token_id(token))
            assert await outcome(channel, "KV/Put", PUT, authorization=token) == INVALID
            await admin.disable()
            assert await outcome(channel, "KV/Put", PUT) == "OK"
            await admin.enable()
        assert await outcome(channel, "KV/Put", PUT) == NOBODY
        await until(urls.http.removeprefix("http://"), "/metrics", 200, "kvorum_etcd_tokens 2.0")


async def test_other_machines_need_credentials_or_insecure(node: SecuredNode) -> None:
    everywhere, own = Address("0.0.0.0", 0), node.certificates.tls("n1")
    tls = TLS(cert=own.cert, key=own.key)
    with pytest.raises(InvalidArgument, match=r"auth enable.*--client-ca.*--insecure"):
        async with gateway(listen=everywhere, tls=tls):
            pass
    async with gateway(listen=everywhere, tls=own), gateway(listen=everywhere, insecure=True):
        pass
    async with (
        gateway(target_of(node), node.tokens["reader"], everywhere, tls=tls) as urls,
        channel_to(urls.grpc.replace("0.0.0.0", "127.0.0.1"), node.certificates.tls()) as channel,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
    ):
        assert await outcome(channel, "KV/Put", PUT, token=node.tokens["writer"]) == "OK"
        await admin.disable()
        try:
            assert await outcome(channel, "KV/Put", PUT) == NOBODY
        finally:
            await admin.enable()


async def test_idle_connections_are_closed(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(users, "SWEEP_SECONDS", 0.01)
    token = node.tokens["writer"]
    async with gateway(target_of(node), token) as urls, channel_to(urls.grpc) as channel:
        for _ in range(2):
            assert await outcome(channel, "KV/Put", PUT, token=token) == "OK"
            await until(urls.http.removeprefix("http://"), "/metrics", 200, "kvorum_etcd_tokens 0")


async def test_the_token_from_one_gateway_works_at_another(node: SecuredNode) -> None:
    password, own = node.tokens["writer"], node.tokens["reader"]
    async with gateway(target_of(node), own) as urls, client(urls.http) as web:
        assert (await web.post("/v3/auth/status")).json()["enabled"]
        for name, given in (("reader", password), ("writer", "wrong"), ("", "")):
            refused = await web.post(
                "/v3/auth/authenticate", json={"name": name, "password": given}
            )
            assert "authentication failed" in refused.json()["message"]
        accepted = await web.post(
            "/v3/auth/authenticate",
            json={"name": "writer", "password": password},
            headers={"authorization": create_token()[0]},
        )
    async with gateway(target_of(node), own) as urls, client(urls.http) as web:
        headers = {"authorization": accepted.json()["token"]}
        assert (await web.post("/v3/kv/put", json={"key": b64("a:1")}, headers=headers)).is_success


async def test_without_access_control_clients_learn_that_they_need_no_token() -> None:
    async with gateway() as urls, channel_to(urls.grpc) as channel:
        told = await outcome(channel, "Auth/Authenticate", pb.AuthenticateRequest(name="root"))
        assert told == "FAILED_PRECONDITION etcdserver: authentication is not enabled"
        assert await outcome(channel, "KV/Put", PUT, token=create_token()[0]) == "OK"


async def test_a_gateway_says_that_it_needs_a_token(node: SecuredNode) -> None:
    with pytest.raises(Unauthenticated, match="set KVORUM_TOKEN_FILE"):
        async with gateway(target_of(node)):
            pass


async def test_connections_for_tokens_are_limited(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_ETCD_TOKENS", 1)
    reader, writer = node.tokens["reader"], node.tokens["writer"]
    async with (
        gateway(target_of(node), reader) as urls,
        channel_to(urls.grpc) as channel,
        client(urls.http) as web,
    ):
        assert await outcome(channel, "KV/Put", PUT, token=writer) == "OK"
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch")(metadata=[("token", reader)])
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a:1"))
        await watch.write(create.SerializeToString())
        assert not pb.WatchResponse.FromString(await watch.read()).canceled
        assert "too many requests" in await outcome(channel, "KV/Put", PUT, token=writer)
        watch.cancel()
        while await outcome(channel, "KV/Put", PUT, token=writer) != "OK":
            pass
        assert "kvorum_etcd_tokens 1.0" in (await web.get("/metrics")).text


async def test_a_client_certificate_selects_a_token(node: SecuredNode, tmp_path: Path) -> None:
    own = create_certificates(tmp_path / "certs")
    (tmp_path / "writer").write_text(node.tokens["writer"] + "\n")
    settings = {"tls": own.tls("n1"), "client_tokens": tmp_path}
    async with gateway(target_of(node), node.tokens["administrator"], **settings) as urls:
        for name, expected in (("writer", "OK"), ("root", NOBODY), ("", "UNAVAILABLE")):
            async with channel_to(urls.grpc, own.tls(name)) as channel:
                assert (await outcome(channel, "KV/Put", PUT)).startswith(expected)
        async with client(urls.http, own.tls("writer")) as web:
            assert (await web.get("/health", headers={"host": "any.example"})).is_success
        async with client(urls.http, own.tls()) as web:
            with pytest.raises(httpx.TransportError):
                await web.get("/health")


async def test_both_ports_use_a_new_certificate(tmp_path: Path) -> None:
    old, new = (create_certificates(tmp_path / name) for name in ("old", "new"))
    async with gateway(tls=TLS(None, old.tls("n1").cert, old.tls("n1").key)) as urls:

        async def is_trusted(tls: TLS) -> bool:
            async with channel_to(urls.grpc, tls) as channel, client(urls.http, tls) as web:
                is_ok = await outcome(channel, "KV/Put", PUT) == "OK"
                return is_ok and (await web.get("/health")).is_success

        assert await is_trusted(old.tls())
        assert not await is_trusted(new.tls())
        for name in ("n1.crt", "n1.key"):
            shutil.copy(new.directory / name, old.directory)
        while not await is_trusted(new.tls()):
            pass
