"""Every user may read the revision, but only a user who may write all keys may compact."""

from pathlib import Path

import pytest

from kvorum import PermissionDenied
from tests.support.node.secured import secured_node

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_permissions_for_revisions(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        node.store("stranger") as stranger,
        node.store("reader") as reader,
        node.store("writer") as writer,
        node.store("administrator") as root,
    ):
        assert await reader.revision() == 0
        for call in (
            stranger.revision(),
            reader.revision(at_least_one=True),
            writer.compact(1),
        ):
            with pytest.raises(PermissionDenied):
                await call
        assert await writer.revision(at_least_one=True) == 1
        assert await root.compact(1)
