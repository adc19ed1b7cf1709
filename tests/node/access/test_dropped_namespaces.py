"""The users of a dropped namespace have no access to the next one with its name."""

from pathlib import Path

import pytest

from kvorum._programs.admin.access import AccessAdmin
from kvorum.errors import PermissionDenied
from kvorumpb.v1.namespace_pb2 import ChangeNamespacesRequest
from tests.support.node.secured import secured_node
from tests.support.node.wire_calls import unary
from tools.support.wire_client import WireClient

pytestmark = pytest.mark.slow


async def test_a_drop_removes_the_permissions_unless_it_keeps_them(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        node.store("administrator") as kv,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        WireClient(node.address, node.security("administrator")) as client,
    ):

        async def write(namespace: str) -> None:
            async with node.store("writer") as own:
                await own.namespace(namespace).put("a:1", 1)

        first = await kv.namespaces.create("shop")
        await kv.namespaces.create("other")
        for name in ("shop", "other"):
            await admin.put_role("writer", write=["a:"], namespace=name)
        await kv.namespaces.drop("shop", keep_permissions=True)
        await kv.namespaces.create("shop")
        # The late repetition of a request changes nothing.
        await unary(client, ChangeNamespacesRequest(drop={"name": "shop", "id": first.id}))
        await write("shop")

        await kv.namespaces.drop("shop")
        await kv.namespaces.create("shop")
        with pytest.raises(PermissionDenied):
            await write("shop")
        await write("other")
        await write("default")
