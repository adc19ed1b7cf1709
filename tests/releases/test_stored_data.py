"""The current version opens the data that each release has written with its own packages."""

import asyncio
import hashlib
import json
import tarfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, UniqueViolation, patterns
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.bootstrap.addresses import set_addresses
from kvorum_node.config import NodeConfig
from kvorum_node.machine import levels
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.served import serving
from tests.support.releases import PATTERNS, PREVIOUS, VERSIONS
from tools.chaos.nodes import until
from tools.releases import sample_program as sample
from tools.releases.history import RELEASES
from tools.releases.stored_data import ARCHIVE

pytestmark = pytest.mark.slow

STORED = sorted(path.parent.name for path in RELEASES.glob(f"*/{ARCHIVE}"))


def unpack(version: str, folder: Path) -> dict[str, dict[str, Any]]:
    """Return the expected description of each store in the archive."""
    with tarfile.open(RELEASES / version / ARCHIVE) as archive:
        archive.extractall(folder)
    return json.loads((folder / "expected.json").read_text())


async def differences(kv: KV, expected: dict[str, Any]) -> dict[str, Any]:
    found = await sample.describe(kv)
    assert {"collection", "cache", "session", "key user:0"} <= expected.keys()
    return {
        item: f"{found.get(item)} instead of {value}"
        for item, value in expected.items()
        if item != "access" and found.get(item) != value
    }


async def check(kv: KV, expected: dict[str, Any]) -> None:
    """The store has all its data, and the patterns can continue with it."""
    assert await differences(kv, expected) == {}
    assert await patterns.Counter(kv, "views", of="/home").add(1) == 8
    with pytest.raises(UniqueViolation):
        await sample.members(kv).create("new", {"mail": "m0@example.org", "city": "c0"})
    assert not [difference async for difference in sample.members(kv).verify()]
    await sample.cache(kv).invalidate("kept")
    assert await sample.cache(kv).get("valid") is None
    if "lock" in expected:
        assert await patterns.Lock(kv, "invoice:7", wait=0).acquire() is None
        done = []
        await patterns.Queue(kv, "mails").run(lambda job: done.append(job.value), until_empty=True)
        assert done == ["first", "second"]
    if "jobs of groups" in expected:
        chats, done = patterns.Queue(kv, "chats"), []
        assert await chats.resume("b")
        await chats.run(lambda job: done.append(job.value), until_empty=True)
        assert sorted(done, key=lambda value: value[0]) == ["a1", "a2", "a3", "b1"]


async def check_features(kv: KV, addresses: list[str]) -> None:
    """The cluster serves a feature of each level at once, and all nodes get the newest level."""
    await kv.namespaces.create("evicting", quota=1 << 30, evict=True)
    for store in (kv, kv.namespace("evicting")):
        lease, revision = await store.leases.grant(600), await store.revision()
        writing = store.atomic().check("leased", unchanged_since=revision)
        await writing.put("leased", 1, lease=lease.id).commit()
        await store.leases.revoke(lease.id)
        assert await store.get("leased") is None
    async with AccessAdmin(addresses) as admin:

        async def has_level() -> bool:
            found = {(await admin.status(address)).feature_level for address in addresses}
            return found == {levels.SUPPORTED}

        await until("the feature level is raised", has_level)
        assert await admin.verify()


async def check_access(addresses: list[str], expected: dict[str, Any]) -> None:
    async with AccessAdmin(addresses) as admin:
        rules = await admin.rules()
    found = {user.name: list(user.roles) for user in rules.users}
    found |= {role.name: [one.prefix.decode() for one in role.permissions] for role in rules.roles}
    assert found == expected.get("access", {})


@pytest.mark.parametrize("version", STORED)
async def test_a_directory(version: str, tmp_path: Path) -> None:
    expected = unpack(version, tmp_path)["directory"]
    async with kvorum.open(tmp_path / "directory", timeout=DEADLINE_SECONDS) as kv:
        await check(kv, expected)


@pytest.mark.parametrize("version", STORED)
async def test_a_collection_is_reindexed_while_it_is_written(
    version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.patterns.collection.reindexing.PAGE_RECORDS", 2)
    expected = unpack(version, tmp_path)["directory"]
    async with kvorum.open(tmp_path / "directory", timeout=DEADLINE_SECONDS) as kv:
        app, script = sample.members(kv), patterns.Collection[Any](kv, "member")
        before = {entry.key: entry.value async for entry in app.scan()}

        async def write(_: object) -> None:
            for writer in (app, script):
                await writer.put("0", before["0"])
                with pytest.raises(UniqueViolation):
                    await writer.create("new", before["1"])
            assert [entry.key for entry in await app.find("city", "c1")] == expected["collection"]

        await write(None)
        assert (await sample.members(kv).reindex(progress=write)).conflicts == ()
        assert {entry.key: entry.value async for entry in app.scan("mail")} == before
        assert (await differences(kv, expected)).keys() == {"key collection:member", "key member:0"}


@pytest.mark.parametrize("version", STORED)
async def test_a_stopped_cluster(version: str, tmp_path: Path) -> None:
    expected = unpack(version, tmp_path)["cluster"]
    names = [node.name for node in LocalCluster(tmp_path / "cluster").nodes]
    # The ports that the release has used may be taken now.
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    configs = []
    for name, address in zip(names, addresses, strict=True):
        directory = tmp_path / "cluster" / name
        set_addresses(directory, dict(enumerate(addresses, 1)))
        configs.append(NodeConfig(name=name, data_dir=directory, listen=address))
    async with AsyncExitStack() as stack:
        await asyncio.gather(*(stack.enter_async_context(serving(one)) for one in configs))
        async with kvorum.open(f"kvorum://{','.join(addresses)}", timeout=DEADLINE_SECONDS) as kv:
            await check(kv, expected)
            await check_features(kv, addresses)
        await check_access(addresses, expected)


@pytest.mark.parametrize("snapshot", ["plain.snap", "full.snap"])
@pytest.mark.parametrize("version", STORED)
async def test_a_snapshot(version: str, snapshot: str, tmp_path: Path) -> None:
    expected = unpack(version, tmp_path)[snapshot]
    [port], directory = free_ports(1), tmp_path / "restored"
    address = f"127.0.0.1:{port}"
    options = ("--data-dir", str(directory), "--advertise", address)
    await sample.command("snapshot", "restore", str(tmp_path / snapshot), *options)
    async with serving(NodeConfig(name="n1", data_dir=directory, listen=address)):
        async with kvorum.open(f"kvorum://{address}", timeout=DEADLINE_SECONDS) as kv:
            await check(kv, expected)
        await check_access([address], expected)


async def test_a_changed_key_prefix_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(patterns.Lock, "_area", "locks")
    expected = unpack(PREVIOUS, tmp_path)["directory"]
    async with kvorum.open(tmp_path / "directory", timeout=DEADLINE_SECONDS) as kv:
        assert await differences(kv, expected) == {"lock": "[] instead of ['ann']"}


async def test_a_changed_hash_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = unpack("0.11.0", tmp_path)["directory"]
    async with kvorum.open(tmp_path / "directory", timeout=DEADLINE_SECONDS) as kv:
        monkeypatch.setattr("kvorum.patterns.flags.rules.sha256", hashlib.sha512)
        assert list(await differences(kv, expected)) == ["flag"]
        monkeypatch.setattr("kvorum._base.protocol.namespaces.sha256", hashlib.sha512)
        with pytest.raises(kvorum.CrossPartition):
            await differences(kv, expected)


def test_the_sample_has_every_pattern() -> None:
    """A new pattern must be added to the sample before its release."""
    source = Path(sample.__file__).read_text()
    assert [name for name in PATTERNS if f"patterns.{name}" not in source] == []


def test_the_data_is_there_and_stays_small() -> None:
    assert set(STORED) >= {*VERSIONS[:3], PREVIOUS}
    assert sum(path.stat().st_size for path in RELEASES.glob(f"*/{ARCHIVE}")) < 2_000_000
