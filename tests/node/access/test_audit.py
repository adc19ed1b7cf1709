"""The audit log has all operations with their users, but never a value or a token."""

import asyncio
import json
import logging
import shutil
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

import kvorum
from kvorum import PermissionDenied, Unauthenticated
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import AccessChangeRefused, InvalidArgument, StorageError
from kvorum_node.access.audit import MAX_REJECTIONS_PER_SECOND, Audit
from kvorum_node.access.audit_fields import request_fields
from kvorum_node.access.authorizer import Authorizer, Caller, Credentials
from kvorum_node.access.calls import require_call
from kvorum_node.access.permissions import NOTHING
from kvorum_node.process.server import serve
from kvorum_node.services.authentication import Throttle
from kvorumpb.v1.access_pb2 import ChangeAccessRequest
from kvorumpb.v1.kv_pb2 import Call
from tests.support.cluster.file_systems import small_file_system
from tests.support.node.secured import secured_node
from tests.support.node.served import config_at

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


def read(path: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


async def test_a_file_has_every_call(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    async with secured_node(tmp_path, audit_log=str(file), audit_data=True) as node:
        target, tls = f"kvorum://{node.address}", node.certificates.tls()
        # Log rotation moves the file. The node then creates a new one.
        file.rename(tmp_path / "audit.log.1")
        async with kvorum.open(target, tls=tls, token=node.tokens["writer"]) as kv:
            await kv.put("a:1", "the value")
            await kv.get("a:1")
            await kv.atomic().put("a:2", "the value").delete("a:3").commit()
            with pytest.raises(PermissionDenied):
                await kv.list("b:")
            async with kv.watch("a:", since=0) as watch:
                await anext(watch)
        async with AccessAdmin([node.address], security=node.security("writer")) as admin:
            with pytest.raises(PermissionDenied):
                await admin.remove_user("reader")
        entries = read(file)
        text = file.read_text() + (tmp_path / "audit.log.1").read_text()
    seen = [
        (one["operation"], one["result"], one.get("keys"))
        for one in entries
        if one["operation"] != "KV/register_client" and one["user"] == "writer"
    ]
    assert seen == [
        ("KV/put", "OK", ["'a:1'"]),
        ("KV/get", "OK", ["'a:1'"]),
        ("KV/txn", "OK", ["put 'a:2'", "delete 'a:3'"]),
        ("KV/list", "PERMISSION_DENIED", ["'b:'*"]),
        ("Watch/Watch", "OK", ["'a:'*"]),
        ("Access/ChangeAccess", "PERMISSION_DENIED", None),
    ]
    assert entries[-2]["after_revision"] == 0
    assert {one.get("source") for one in entries} == {"ipv4:127.0.0.1"}
    earlier = read(tmp_path / "audit.log.1")
    changes = [one["details"] for one in earlier if one["operation"] == "Access/ChangeAccess"]
    assert changes[0] == "put_role reader"
    assert {"put_user stranger", "add_tokens writer", "enabled True"} < {*changes}
    assert "the value" not in text
    assert not [token for token in node.tokens.values() if token in text]


async def test_the_default_log_has_denials_and_grants(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    async with secured_node(tmp_path, audit_log=str(file)) as node:
        target, tls, token = (
            f"kvorum://{node.address}",
            node.certificates.tls(),
            node.tokens["writer"],
        )
        async with (
            kvorum.open(target, tls=tls, token=token) as kv,
            AccessAdmin([node.address], security=node.security("administrator")) as admin,
        ):
            await kv.put("a:1", 1)
            async with kv.watch("a:"):
                pass
            with pytest.raises(PermissionDenied):
                await kv.put("b:1", 1)
            with pytest.raises(PermissionDenied):
                async with kv.watch("b:", since=0):
                    pass
            with pytest.raises(AccessChangeRefused):
                await admin.revoke_token(token[:-1])
            with pytest.raises(InvalidArgument):
                await admin.put_user("\x9b2J\u2028")
            await admin.revoke_token(token.split("_")[1])
            with pytest.raises(Unauthenticated):
                await kv.get("a:1")  # on the open session
    lines = read(file)
    denied = [one for one in lines if one["user"] == "writer"]
    assert [(one["operation"], one["result"], one["keys"]) for one in denied] == [
        ("KV/put", "PERMISSION_DENIED", ["'b:1'"]),
        ("Watch/Watch", "PERMISSION_DENIED", ["'b:'*"]),
        ("KV/get", "UNAUTHENTICATED", ["'a:1'"]),
    ]
    assert all(one["source"] == "ipv4:127.0.0.1" and one["reason"] for one in denied)
    changes = {one.get("details"): one for one in lines}
    assert changes["put_role writer"]["granted"] == {
        "read": [],
        "write": ["a:"],
        "administrator": False,
    }
    assert changes["put_user writer"]["granted"] == {"roles": ["writer"]}
    assert changes["add_tokens writer"]["tokens"] == [{"id": token.split("_")[1], "expires": None}]
    assert token[:-1] not in file.read_text()
    assert file.read_text().replace("\n", "").isprintable()


@pytest.mark.parametrize(
    ("expire_time_ms", "shown"),
    [(86_400_001, "1970-01-02T00:00:00.001Z"), (2**63 - 1, "9999-12-31T23:59:59.999Z")],
)
async def test_a_new_token_has_its_expiry_time(expire_time_ms: int, shown: str) -> None:
    token = {"id": "1", "expire_time_ms": expire_time_ms}
    request = ChangeAccessRequest(change={"add_tokens": {"name": "web", "tokens": [token]}})
    assert request_fields(request)["tokens"] == [{"id": "1", "expires": shown}]


@pytest.mark.parametrize("deleted", ["audit.log", "other"])
async def test_the_file_is_written_again_after_a_full_disk(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    deleted: str,
) -> None:
    disk = tmp_path / "disk"
    caller = Caller(
        Authorizer(bytes, now_ms=lambda: 0, catch_up=asyncio.Event().wait), Credentials()
    )
    with small_file_system(disk, 128 * 1024):
        (disk / "other").write_bytes(bytes(64 * 1024))
        audit = Audit("n1", disk / "audit.log")
        for number in range(1_000):
            audit.administration(str(number), caller, "OK")
        # Each line is complete, either in the file or in the log of the node.
        problem, *diverted = caplog.messages
        assert "No space left on device" in problem
        lines = [*read(disk / "audit.log"), *map(json.loads, diverted)]
        assert sorted(int(str(one["operation"])) for one in lines) == [*range(1_000)]
        (disk / deleted).unlink()
        assert shutil.disk_usage(disk).free
        audit.administration("later", caller, "OK")
        audit.close()
        assert read(disk / "audit.log")[-1]["operation"] == "later"
    assert caplog.messages[-1].endswith(f"missing there: {len(diverted)}")
    assert not capsys.readouterr().err


async def test_without_a_file_it_is_part_of_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Administrative calls and rejected callers."""
    monkeypatch.setattr(Throttle, "DELAY_SECONDS", 0.0)
    with caplog.at_level(logging.INFO, "kvorum.audit"):
        async with secured_node(tmp_path) as node:
            tls = node.certificates.tls()
            async with kvorum.open(f"kvorum://{node.address}", tls=tls) as kv:
                with pytest.raises(Unauthenticated):
                    await kv.put("a:1", 1)
    lines = [json.loads(one.getMessage()) for one in caplog.records if one.name == "kvorum.audit"]
    results = {(one["operation"], one["result"]) for one in lines}
    assert results >= {("Access/ChangeAccess", "OK"), ("KV/Session", "UNAUTHENTICATED")}
    assert {result for operation, result in results if operation != "Access/ChangeAccess"} == {
        "UNAUTHENTICATED"
    }


async def test_an_address_with_many_failures_is_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Throttle, "DELAY_SECONDS", 3600.0)
    throttle = Throttle()
    for _ in range(Throttle.FREE_FAILURES):
        await throttle.wait("ipv4:10.0.0.1")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await throttle.wait("ipv4:10.0.0.1")
    await throttle.wait("ipv4:10.0.0.2")


async def test_a_file_that_cannot_be_written_stops_the_start(tmp_path: Path) -> None:
    config = config_at(tmp_path / "n1", *free_ports(1), audit_log=str(tmp_path / "none/audit.log"))
    with pytest.raises(StorageError, match=r"cannot write the audit log: .*audit\.log"):
        await serve(config)


async def test_the_entry_has_the_administrator_before_the_call(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    async with secured_node(tmp_path, audit_log=str(file)) as node:
        security = node.security("administrator")
        async with ClusterAdmin([node.address], security=security) as cluster:
            await cluster.verification(node.address, 1)  # which the leader repeats, is not logged
        async with AccessAdmin([node.address], security=security) as admin:
            await admin.disable()
    assert "GetVerification" not in file.read_text()
    assert read(file)[-1] | {"time": ""} == {
        "time": "",
        "node": "n1",
        "user": "administrator",
        "source": "ipv4:127.0.0.1",
        "operation": "Access/ChangeAccess",
        "result": "OK",
        "details": "enabled False",
    }


async def test_rejected_callers_do_not_fill_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    seconds = iter([1.0] * 1000 + [2.0] * 2)
    monkeypatch.setattr("kvorum_node.access.audit.monotonic", lambda: next(seconds))
    audit = Audit("n1", tmp_path / "audit.log")
    caller = Caller(
        Authorizer(bytes, now_ms=lambda: 0, catch_up=asyncio.Event().wait), Credentials()
    )
    for _ in range(501):
        audit.reject("KV/Session", caller, Unauthenticated("no"))
        audit.refuse(Call(get={"key": b"b"}), caller, PermissionDenied("no"))
    audit.close()
    results = Counter(one["result"] for one in read(tmp_path / "audit.log"))
    assert results == dict.fromkeys(
        ("UNAUTHENTICATED", "PERMISSION_DENIED"), MAX_REJECTIONS_PER_SECOND + 1
    )
    assert caplog.text.count("too many calls are denied") == 1
    assert caplog.text.count("too many callers are rejected") == 1


async def test_a_file_that_cannot_be_opened_again_stops_nobody(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The entries go to the log of the node."""
    directory = tmp_path / "logs"
    directory.mkdir()
    audit = Audit("n1", directory / "audit.log")
    directory.rename(tmp_path / "moved")
    caller = Caller(
        Authorizer(bytes, now_ms=lambda: 0, catch_up=asyncio.Event().wait), Credentials()
    )
    with caplog.at_level(logging.INFO, "kvorum.audit"):
        audit.administration("Cluster/Compact", caller, "OK")
    assert "Cluster/Compact" in caplog.text
    audit.close()


@pytest.mark.parametrize("key", ["session:{}", "session:{}:data", "{}", "a'b/{}", "s:'\"{}"])
async def test_only_the_private_file_has_the_whole_key_of_a_denial(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, key: str
) -> None:
    secret = "Zq81LmT0vWx5Rk2PbN7cYd"
    call = Call(get={"key": key.format(secret).encode()})
    with pytest.raises(PermissionDenied) as denial:
        require_call(NOTHING, call)
    with caplog.at_level(logging.INFO, "kvorum.audit"):
        for path in (None, tmp_path / "audit.log"):
            with closing(Audit("n1", path)) as audit:
                audit.refuse(call, None, denial.value)
    assert "allows to read" in caplog.text
    assert secret[:5] not in caplog.text
    assert secret in (tmp_path / "audit.log").read_text()
    assert (tmp_path / "audit.log").stat().st_mode & 0o777 == 0o600
