"""A running client in TypeScript uses renewed certificates for its new connections."""

import os
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvorum._base.security.connection import Security
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.node.secured import create_certificates
from tests.support.node.served import config_at, serving
from tests.support.typescript import connected

pytestmark = pytest.mark.slow


async def test_a_client_follows_a_new_ca(
    example: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (create_certificates(tmp_path / name) for name in ("old", "new"))
    port, peer_port = free_ports(2)
    ca, empty = tmp_path / "ca.crt", os.devnull
    monkeypatch.setenv("KVORUM_TLS_CA", str(ca))
    # A file that is half written must not keep the client from connecting with the earlier one.
    steps = [(old, old.directory / "ca.crt"), (old, empty), (new, new.directory / "ca.crt")]
    async with AsyncExitStack() as stack:
        ts = None
        for count, (certificates, trusted) in enumerate(steps, 1):
            shutil.copyfile(trusted, ca)
            config = config_at(
                tmp_path / "n1", port, peer_port=peer_port, **certificates.settings()
            )
            async with serving(config, Security(certificates.tls())):
                ts = ts or await stack.enter_async_context(connected(example, target=config.listen))
                assert int(await ts("new Counter(kv, 'starts').add()")) == count
