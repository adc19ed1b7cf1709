"""`kvorum snapshot` with the namespaces of a store in a directory."""

import asyncio
import json
from pathlib import Path

import pytest

from kvorum import open_sync
from kvorum.errors import InvalidArgument
from kvorum_node.bootstrap.recover import examine
from kvorum_node.embedded import EmbeddedNode
from tests.support.command_line import kvorum

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("namespaces") / "store"
    with open_sync(path) as kv:
        kv.namespaces.set("default", history=120)
        kv.namespaces.create("shop")
        kv.namespaces.create("cache", partitions=2, history=60)
        for name in ("default", "shop", "cache"):
            kv.namespace(name).put("key", name)
    return path


@pytest.mark.slow
def test_a_directory_is_saved_while_it_is_open_and_restored_as_a_directory(
    store: Path, tmp_path: Path
) -> None:
    file, copy = tmp_path / "a.snap", tmp_path / "copy"
    with open_sync(store) as kv:
        assert kv.exists("key")
        ran = kvorum("snapshot", "save", str(file), "--target", str(store))
    assert ran.out.startswith("saved 3 namespaces: 3 records"), ran.err
    restore = ("snapshot", "restore", "--data-dir", str(copy), "--embedded")

    cut = tmp_path / "cut.snap"
    cut.write_bytes(file.read_bytes()[:-9])  # only the mark at the end is missing
    assert "is incomplete" in kvorum(*restore, str(cut)).err
    assert not copy.exists()

    assert kvorum(*restore, str(file)).status == 0
    assert examine(copy).is_embedded
    with open_sync(copy) as kv:
        found = {one.name: (one.partitions, one.history) for one in kv.namespaces.list()}
        assert found == {"cache": (2, 60), "default": (0, 120), "shop": (0, None)}
        assert [kv.namespace(name).get("key").value for name in found] == [*found]

    # Converting it to a cluster needs no recovery of its groups.
    namespace_map = examine(copy).namespace_map.message
    convert = ("--force-new-cluster", "--advertise", "h1:7100", "--yes")
    assert kvorum("recover", "--data-dir", str(copy), *convert).status == 0
    assert examine(copy).namespace_map.message == namespace_map


def test_a_backup_of_default_alone_names_the_namespaces_that_it_lacks(
    store: Path, tmp_path: Path
) -> None:
    file, copy = str(tmp_path / "a.snap"), tmp_path / "copy"
    save = ("snapshot", "save", file, "--target", str(store), "--force", "--namespace")
    assert "there is no namespace 'shops'" in kvorum(*save, "shops").err
    saved = json.loads(kvorum(*save, "shop", "--json").out)
    assert [namespace["name"] for namespace in saved["namespaces"]] == ["shop"]

    assert kvorum(*save, "default").out.startswith("saved only the namespace default")
    for command in (("verify",), ("restore", "--data-dir", str(copy), "--embedded")):
        assert "not in the file: shop, cache" in kvorum("snapshot", *command, file).err
    assert not examine(copy).namespace_map.groups


def test_a_client_that_knows_no_namespaces_gets_no_backup(store: Path) -> None:
    async def save() -> None:
        node = await EmbeddedNode.open(store)
        try:
            await anext(node.save_snapshot(2))
        finally:
            await node.close()

    with pytest.raises(InvalidArgument, match="this backup would lack them"):
        asyncio.run(save())
