"""Changes of users and roles that would harm the cluster are refused before they begin."""

from pathlib import Path

import pytest

from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import AccessChangeRefused
from tests.support.node.served import config_at, serving

pytestmark = pytest.mark.slow


async def test_users_need_tls(tmp_path: Path) -> None:
    """Nodes of version 0.1 may be among the others, and clients send no tokens without TLS."""
    config = config_at(tmp_path / "n1", *free_ports(1))
    async with serving(config), AccessAdmin([config.listen]) as admin:
        with pytest.raises(AccessChangeRefused, match="this node does not require TLS"):
            await admin.put_role("shop")
