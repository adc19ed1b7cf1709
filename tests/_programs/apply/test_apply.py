"""`kvorum apply` against a node with access control, with the certificate of the node."""

import asyncio
import json
import secrets
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvorum._base.security.connection import read_token
from kvorum._base.security.tokens import token_id
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.apply import declaration
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.errors import InvalidToken
from tests.support.command_line import Ran, kvorum
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.secured import SecuredNode, secured_node
from tests.support.sources import ROOT

pytestmark = pytest.mark.slow


@dataclass
class Operator:
    node: SecuredNode
    folder: Path

    async def run(self, *arguments: str, token: str = "") -> Ran:
        files = self.node.certificates.settings()
        own = {"tls_ca": files["tls_ca"], "token": token} if token else files
        own |= {"target": self.node.address, "peer_port": str(self.node.config.peer_port)}
        env = {f"KVORUM_{name.upper()}": value for name, value in own.items()}
        return await asyncio.to_thread(kvorum, *arguments, env=env)

    async def apply(self, *options: str, error: str = "", token: str = "", **content: Any) -> str:
        """Also checks that a second run changes nothing."""
        path = self.folder / "file.json"
        owner = {"owner": "unnamed"} if content.keys() & {"roles", "users"} else {}
        path.write_text(json.dumps(owner | content))
        ran = await self.run("apply", str(path), *options, token=token)
        assert ran.status == bool(error), ran.err
        assert error in " ".join(ran.err.split())
        before = await self.state()
        again = await self.run("apply", str(path), *options, token=token if error else "")
        assert again.status == ran.status
        assert again.out in ("", "the cluster matches the file\n", "the file is applied\n")
        assert await self.state() == before
        return ran.out + ran.err

    async def state(self) -> object:
        """The index of the log would also count entries that the node appends by itself."""
        async with AccessAdmin([self.node.address], security=self.node.security("node")) as admin:
            found = (await admin.namespaces()).namespaces
            return (await admin.rules()).version, [(one.id, one.settings) for one in found]

    async def names(self, kind: str) -> set[str]:
        return {one["name"] for one in json.loads((await self.run(kind, "list", "--json")).out)}

    async def user_of(self, token: str) -> str:
        return (await self.run("auth", "whoami", token=token)).out.partition(" ")[0]

    def token(self, file: str, token: str = "") -> str:
        token = token or secrets.token_hex(32)
        (self.folder / file).write_text(f"\ufeff{token}\r\n", encoding="utf-8")
        return token


@pytest.fixture
async def operator(tmp_path: Path) -> AsyncIterator[Operator]:
    async with secured_node(tmp_path, audit_log=str(tmp_path / "audit")) as node:
        yield Operator(node, tmp_path)


async def test_the_documented_file_and_the_removal_of_its_parts(operator: Operator) -> None:
    await operator.apply(owner="other", roles={"theirs": None}, users={"them": None})
    users, roles = await operator.names("user"), await operator.names("role")
    token = operator.token("shop.token")
    page = (ROOT / "docs/operations/apply.md").read_text()
    path = operator.folder / "file.toml"
    path.write_text(page.split("```")[1].removeprefix("toml"), encoding="utf-16")
    assert (await operator.run("apply", str(path))).status == 0
    put = ("put", "k", "v", "--namespace=shop")
    assert (await operator.run(*put, token=token)).status == 0
    assert (await operator.run("flag", "list", token=token)).status == 0
    assert (await operator.run("put", "k", "v", token=token)).status == 1
    await operator.apply(error="only administrators may apply", token=token)

    shop = {"shop": {"roles": ["web"], "token_files": ["shop.token"]}}
    web = {"web": {"namespaces": {"shop": {"read": [""]}}}}
    assert "removed role operator" in await operator.apply(owner="ops", roles=web, users=shop)
    assert (await operator.run(*put, token=token)).status == 1
    assert (await operator.run("flag", "list", token=token)).status == 1
    await operator.apply(error="users.shop: declare the role 'web'", owner="ops", users=shop)

    await operator.apply()
    assert await operator.user_of(token) == "shop"
    await operator.apply(owner="ops")
    assert await operator.user_of(token) == ""
    assert (await operator.names("user"), await operator.names("role")) == (users, roles)
    assert (await operator.run("get", "k", "--namespace=shop")).out == '"v"'


async def test_tokens_are_replaced_and_move_to_a_renamed_user(operator: Operator) -> None:
    user = {"token_files": [str(number) for number in range(10)]}
    old = [*map(operator.token, user["token_files"])]
    printed = await operator.apply(owner="ops", users={"a": user})
    new = operator.token("0")
    printed += await operator.apply(owner="ops", users={"a": user})
    assert [await operator.user_of(token) for token in (*old[:2], new)] == ["", "a", "a"]
    await operator.apply(error="belongs to the user a", users={"b": user})
    printed += await operator.apply(owner="ops", users={"b": user})
    assert await operator.user_of(new) == "b"
    assert (await operator.run("token", "revoke", new)).status == 0
    assert "stays revoked" in await operator.apply(owner="ops", users={"b": user})
    assert await operator.user_of(new) == ""
    for wrong in (new, new[:-1], f"'{new[:30]}"):
        printed += (await operator.run("token", "revoke", wrong)).err
    with pytest.raises(InvalidToken, match="the file with this name"):
        read_token(Path(new))
    audit = operator.folder / "audit"
    await eventually(lambda: "FAILED_PRECONDITION" in audit.read_text())
    printed += audit.read_text()
    assert f'"details": "revoke_token {token_id(old[0])}"' in printed
    assert not any(token[:12] in printed for token in (*old, new))


async def test_an_administrator_declares_and_replaces_its_own_token(operator: Operator) -> None:
    old = operator.token("t", operator.node.tokens["administrator"])
    user = {"roles": ["administrator"], "token_files": ["t"]}
    await operator.apply(error="belongs to the user administrator", users={"other": user})
    await operator.apply(token=old, owner="ops", users={"administrator": user})
    same_id = operator.token("t", old[:-43] + secrets.token_urlsafe(32))
    await operator.apply(token=old, owner="ops", users={"administrator": user})
    assert [await operator.user_of(token) for token in (old, same_id)] == ["", "administrator"]
    for name in ("administrator", "renamed"):
        await operator.apply(token=same_id, owner="ops", users={name: user})
        assert await operator.user_of(same_id) == name


WEB = {"web": {"namespaces": {"default": {"write": [""]}}}}
MISTAKES: dict[str, dict[str, Any]] = {
    "users.a: token_files[0]: cannot read": {"users": {"a": {"token_files": ["missing"]}}},
    "users.a: token_files[0]: a token needs": {"users": {"a": {"token_files": ["file.json"]}}},
    "users.a: unknown key": {"users": {"a": {"token_file": "a"}}},
    "users.a: declare the role": {"users": {"a": {"roles": ["wbe"], "token_files": ["a"]}}},
    "has the same token": {"users": {"a": {"token_files": ["a"]}, "A": {"token_files": ["a"]}}},
    "roles.a: namespaces.b: read must": {"roles": {"a": {"namespaces": {"b": {"read": 1}}}}},
    "roles.a: declare the namespace": {"roles": {"a": {"namespaces": {"b": {"read": [""]}}}}},
    "namespaces.a: quota": {"namespaces": {"a": {"quota": "2G"}}},
    "namespaces.cache: partitions is 0": {"namespaces": {"cache": {"partitions": 2}}},
    "only 1 of 2 voters": {"namespaces": {"new": {}}},
}


@pytest.mark.slow
async def test_no_mistake_delays_a_revocation_or_ends_other_access(operator: Operator) -> None:
    await operator.apply(namespaces={"cache": {}})
    kept, users = operator.token("a"), {name: {"token_files": [name]} for name in ("a", "shop")}
    for error, mistake in MISTAKES.items():
        leaked = operator.token("shop")
        await operator.apply(owner="ops", roles=WEB, users=users | {"gone": {}})
        fresh = operator.token("shop")
        content = mistake | {"users": users | mistake.get("users", {})}
        printed = await operator.apply("--nodes=2", "--wait=0", error=error, owner="ops", **content)
        assert {"removed user gone", "removed role web"} <= {*printed.splitlines()}
        holders = [await operator.user_of(token) for token in (leaked, fresh, kept)]
        assert holders == ["", "shop", "a"]


@pytest.mark.parametrize("content", [None, b"", b"\xff"])
async def test_an_unusable_file_ends_its_token_on_request(
    operator: Operator, content: bytes | None
) -> None:
    tokens, users = [*map(operator.token, "ab")], {"shop": {"token_files": ["a", "b"]}}
    await operator.apply(owner="ops", users=users)
    file = operator.folder / "a"
    file.unlink() if content is None else file.write_bytes(content)
    options = ("--revoke-unusable", "--grace=5m")
    await operator.apply(*options, error="users.shop: token_files[0]", owner="ops", users=users)
    assert await operator.user_of(tokens[0]) == ("" if content else "shop")
    await operator.apply(
        "--revoke-unusable", error="users.shop: token_files[0]", owner="ops", users=users
    )
    assert [await operator.user_of(token) for token in tokens] == ["", "shop"]


async def test_the_caller_keeps_its_access_until_it_has_a_replacement(operator: Operator) -> None:
    old, second, _ = map(operator.token, ("own", "second", "other"))
    own = {"roles": ["administrator"], "token_files": ["own"]}
    await operator.apply(owner="ops", users={"ann": own | {"token_files": ["own", "second"]}})
    for users in (
        {"ann": own | {"token_files": ["missing"]}},
        {"ann": {"roles": ["typo"], "token_files": ["other"]}},
        {"renamed": own | {"token_files": ["missing"]}},
    ):
        kept = "users.ann: the access of the caller is kept"
        await operator.apply("--revoke-unusable", error=kept, token=old, owner="ops", users=users)
        assert await operator.user_of(second) == ""
    new, path = operator.token("own"), operator.folder / "file.json"
    users = {"ann": own, "broken": {"token_files": ["missing"]}}
    path.write_text(json.dumps({"owner": "ops", "users": users, "namespaces": {"new": {}}}))
    ran = await operator.run("apply", str(path), "--nodes=2", "--wait=0", token=old)
    assert "only 1 of 2 voters" in ran.err
    assert [await operator.user_of(token) for token in (old, new)] == ["", "ann"]


async def test_a_revision_applies_each_version_of_an_entry_once(operator: Operator) -> None:
    users = {name: {"roles": ["web"], "token_files": [name]} for name in "ab"}
    file = {"owner": "ops", "namespaces": {"shop": {}}, "roles": WEB, "users": users}
    first, revoked = map(operator.token, "ab")
    await operator.apply("--revision=1", **file)
    for command in (
        "namespace set shop --quota=2GiB",
        "role set web --read=a",
        f"token revoke {token_id(revoked)}",
    ):
        assert (await operator.run(*command.split())).status == 0
    assert (await operator.apply("--revision=1", **file)).startswith("the file is applied\n")

    for token in (secrets.token_hex(32), first):
        operator.token("a", token)
        printed = await operator.apply("--revision=1", **file)
        assert [line.split()[0] for line in printed.splitlines()][:3] == ["revoked", "added", "the"]
    printed = await operator.apply("--revision=2", **file)
    assert all(text in printed for text in ("set namespace shop", "set role web", "stays revoked"))
    operator.token("b")
    assert "of b" in await operator.apply("--revision=2", **file)

    await operator.apply("--revision=2", error="declare the role", **file | {"roles": {}})
    assert await operator.apply("--revision=2", **file) == "the file is applied\n"
    await operator.apply("--revision=2", error="needs a file with an owner")


async def test_a_namespace_that_is_created_again_gets_its_declared_permissions(
    operator: Operator,
) -> None:
    token = operator.token("web")
    access: dict[str, Any] = {
        "roles": {"web": {"namespaces": {"shop": {"write": [""]}}}},
        "users": {"web": {"roles": ["web"], "token_files": ["web"]}},
    }
    await operator.apply("--revision=1", namespaces={"shop": {}}, **access)
    assert (await operator.run("namespace", "drop", "shop", "--yes")).status == 0
    unchanged = await operator.apply("--revision=1", namespaces={"shop": {}}, **access)
    assert unchanged == "the file is applied\n"
    await operator.apply("--revision=1", namespaces={"shop": {"partitions": 2}}, **access)
    assert (await operator.run("put", "k", "v", "--namespace=shop", token=token)).status == 0


async def test_a_waiting_run_ends_access_and_follows_the_file(operator: Operator) -> None:
    await operator.apply(owner="ops", users={"gone": {}})
    path = operator.folder / "waiting.json"
    path.write_text('{"owner": "ops", "namespaces": {"shop": {}}}')
    waiting = asyncio.create_task(operator.run("apply", str(path), "--nodes=2"))
    async with AccessAdmin(
        [operator.node.address], security=operator.node.security("node")
    ) as admin:
        while "gone" in [user.name for user in (await admin.rules()).users]:
            assert not waiting.done()
            await asyncio.sleep(0.1)
    (operator.folder / "file.json").replace(path)
    assert "set user gone" in (await waiting).out


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_clients_read_the_token_that_a_file_declares(tmp_path: Path, encoding: str) -> None:
    token = secrets.token_hex(32)
    (tmp_path / "t").write_text(f"{token}\r\n", encoding=encoding)
    (tmp_path / "file.toml").write_text('owner = "ops"\nusers.a.token_files = ["t"]')
    assert [*declaration.read(str(tmp_path / "file.toml")).users["a"].tokens] == [token_id(token)]
    assert read_token(tmp_path / "t") == token


async def test_placeholders_are_no_tokens_and_odd_prefixes_cause_warnings(
    operator: Operator,
) -> None:
    name = "TOKEN_OF_THE_WEB_SHOP_IN_PRODUCTION"
    forms = ("${N}", "web-${N:-x}", "$N", "$(N)", "$env:N", "%N%", "{{.Values.N}}", "<N>", "a$N%")
    for number, form in enumerate(forms):
        operator.token(str(number), form.replace("N", name))
    permissions = {"write": ["shop:*", "cart:"], "read": ["${APP}:"], "patterns": ["lock:a:*"]}
    printed = await operator.apply(
        error="users.a: token_files[0]: the token is a placeholder",
        roles={"web": {"namespaces": {"default": permissions}}},
        users={"a": {"token_files": [str(number) for number in range(9)]}},
    )
    assert printed.count("warning:") == 2
    assert printed.count("added token") == 1
    assert "roles.web: the prefix '${APP}:' looks like a placeholder" in printed
    assert "roles.web: * is not a wildcard in the prefix 'shop:*': use 'shop:'" in printed
    assert name not in printed
    ran = await operator.run("role", "set", "web", "--read=*")
    assert (ran.status, "* is not a wildcard" in ran.err) == (0, True)


async def test_options_of_namespaces(operator: Operator) -> None:
    cache = {"partitions": 2, "evict": True, "quota": "1Gi", "history": 1.2345}
    shop = {"replicas": 5, "history": "forever", "quota": 2**30}
    printed = await operator.apply(
        namespaces={"cache": cache, "shop": shop, "default": {"history": "1h"}}
    )
    assert "shop: 1 of 5 replicas, history forever, quota 1 GiB" in printed
    printed = await operator.apply(namespaces={"shop": None, "default": {"history": "default"}})
    assert "shop: 1 of 3 replicas, history forever, quota none" in printed
    assert "history default" in printed
    for refusal, change in (
        ("partitions is 2, and cannot be changed", {"partitions": 3}),
        ("evict is true, and cannot be changed", {"evict": False}),
    ):
        await operator.apply(
            error=refusal, namespaces={"cache": cache | change, "shop": {"quota": "3GiB"}}
        )
        assert "3 GiB" in (await operator.run("namespace", "list")).out
    typo = {"web": {"namespaces": {"shpo": {"read": [""]}}}}
    await operator.apply(error="roles.web: declare the namespace 'shpo'", roles=typo)


@pytest.mark.slow
async def test_a_cluster_that_is_still_forming(empty_cluster: LocalCluster, tmp_path: Path) -> None:
    await empty_cluster.up(nodes=1, base_port=0)
    path = tmp_path / "file.toml"
    path.write_text("[namespaces.early]")
    apply = ("apply", str(path), f"--target={empty_cluster.target}")
    assert (await asyncio.to_thread(kvorum, *apply)).status == 0
    path.write_text("[namespaces.late]")
    refused = await asyncio.to_thread(kvorum, *apply, "--nodes=3", "--wait=0")
    assert (refused.status, "only 1 of 3 voters" in refused.err) == (1, True)

    empty_cluster.kill_all()
    command = (sys.executable, "-m", "kvorum", *apply, "--nodes=3", "--wait=3m")
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    try:
        assert b"waiting: " in await process.stderr.readline()
        await empty_cluster.up()
        for _ in range(2):
            await empty_cluster.add(lambda *_: None)
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()

    async def active(name: str) -> int:
        async with AccessAdmin(node.address for node in empty_cluster.nodes) as admin:
            [group] = (await admin.namespaces(name)).namespaces[0].groups
        return sum(replica.state == replica.ACTIVE for replica in group.replicas)

    assert await active("late") == 3
    async with asyncio.timeout(DEADLINE_SECONDS):
        while await active("early") < 3:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.2)


TOKENS = {
    "good": secrets.token_hex(16),
    "short": secrets.token_hex(15),
    "weak": "0123456789abcdef" * 4,
    "cut": f"kvorum_{secrets.token_hex(20)}",
    "lines": f"{secrets.token_hex(32)}\n{secrets.token_hex(8)}",
}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "invalid JSON"),
        ("[roles.web]", "TOML needs a file name that ends with .toml"),
        ("[]", "expected a table with owner, namespaces"),
        ('{"owner": "", "users": {"a": {}}}', "need an owner"),
        ('{"owner": null, "roles": {"a": {}}}', "need an owner"),
        ('{"user": null}', "unknown key 'user': use owner, namespaces, roles, users"),
        ('{"users": {"a": {}, "a": {}}}', "the key 'a' is repeated"),
        ('{"users": {"a b": {}}}', "is not a name for a user"),
        ('{"namespaces": {"a": {"replicas": true}}}', "namespaces.a: replicas must be an integer"),
        ('{"namespaces": {"a": {"replicas": 0}}}', "at least one replica"),
        ('{"namespaces": {"a": {"quota": "2G"}}}', "quota: '2G' is ambiguous"),
        ('{"namespaces": {"a": {"quota": 99999999999999999999}}}', "namespaces.a: quota"),
        ('{"namespaces": {"a": {"history": 1e30}}}', "namespaces.a: history"),
        ('{"namespaces": {"a": {"evict": true}}}', "evict needs a quota"),
        ('{"namespaces": {"default": {"replicas": 3}}}', "unknown key 'replicas'"),
        ('{"roles": {"r": {"admin": "false"}}}', "admin must be true or false"),
        ('{"roles": {"r": {"namespaces": {"a": {"read": "x:"}}}}}', "must be a list of texts"),
        ('{"roles": {"r": {"namespaces": {"a": {"patterns": ["qeue:x"]}}}}}', "qeue"),
        ('{"roles": {"r": {"admin": true, "namespaces": {"a": {"read": [""]}}}}}', "remove admin"),
        ('{"users": {"a": {"token_files": ["TOKEN"]}}}', "users.a: token_files[0]: cannot read"),
        ('{"users": {"a": {"token_files": ["short"]}}}', "openssl rand -hex 32"),
        ('{"users": {"a": {"token_files": ["weak"]}}}', "repetitive"),
        ('{"users": {"a": {"token_files": ["cut"]}}}', "kvorum_ID_SECRET"),
        ('{"users": {"a": {"token_files": ["lines"]}}}', "line breaks"),
        ('{"users": {"a": {"token_files": ["good"]}, "b": {"token_files": ["good"]}}}', "same"),
    ],
)
def test_a_mistake_is_found_without_a_cluster(tmp_path: Path, content: str, message: str) -> None:
    for name, token in TOKENS.items():
        (tmp_path / name).write_text(token)
    if content.startswith(('{"users', '{"roles')):
        content = f'{{"owner": "ops", {content[1:]}'
    (tmp_path / "file").write_text(content.replace("TOKEN", TOKENS["good"]))
    ran = kvorum("apply", str(tmp_path / "file"), "--target=memory://")
    assert ran.status == 1
    assert message in " ".join(ran.err.split())
    assert not any(token[:12] in ran.err for token in TOKENS.values())
