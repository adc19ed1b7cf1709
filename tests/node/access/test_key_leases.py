"""A user can change a lease only if it may write all its keys, and sees only readable keys."""

import json
from pathlib import Path

import pytest

from kvorum import PermissionDenied
from tests.support.node.secured import secured_node

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_the_keys_of_a_lease_decide_who_may_use_it(tmp_path: Path) -> None:
    log = tmp_path / "audit.log"
    async with (
        secured_node(tmp_path, audit_log=str(log)) as node,
        node.store("writer") as writer,
        node.store("reader") as reader,
        node.store("administrator") as root,
    ):
        lease = await writer.leases.grant(3600)
        await writer.put("a:1", 1, lease=lease)
        await writer.leases.renew(lease)
        await root.put("b:1", 1, lease=lease)

        for call in (
            lambda: writer.leases.renew(lease),
            lambda: writer.leases.revoke(lease),
            lambda: writer.put("a:2", 1, lease=lease),
            lambda: reader.leases.grant(1),
            writer.leases.list,
        ):
            with pytest.raises(PermissionDenied):
                await call()
        seen = [await kv.leases.get(lease, keys=True) for kv in (reader, root)]
        assert [one and one.keys for one in seen] == [("a:1",), ("a:1", "b:1")]

        await root.delete("b:1")
        await writer.leases.revoke(lease)
        assert not await root.list()
    lines = [json.loads(line) for line in log.read_text("utf-8").splitlines()]
    denied = [line["keys"] for line in lines if line["user"] == "writer"]
    assert denied[:3] == [[f"renew_lease {lease.id}"], [f"revoke_lease {lease.id}"], ["put 'a:2'"]]
