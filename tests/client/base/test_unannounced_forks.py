"""The master process of uWSGI can fork after any call, so gRPC must not run between two calls."""

import asyncio
import os
import subprocess
import sys

import pytest

from kvorum._transport.cluster import backend as cluster
from kvorum._transport.cluster import leader_search
from tests.support.client.backends import has_channels


async def test_an_idle_store_does_not_connect_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_search, "STAGGER_SECONDS", 0.1)
    backend = cluster.ClusterBackend(["127.0.0.1:1", "127.0.0.1:2"])
    try:
        await backend.disconnect()
        backend.reconnect()
        await asyncio.sleep(0.11)  # A timer for the second node would run before this one.
        assert not has_channels(backend)
    finally:
        await backend.close()


@pytest.mark.slow
def test_the_fork_handlers_of_grpc_are_disabled_before_it_is_imported() -> None:
    program = """
import os, sys, types
sys.modules["uwsgi"] = types.SimpleNamespace(opt={}, worker_id=lambda: 0, masterpid=os.getpid)

def on_event(event, arguments):
    if event == "import" and arguments[0].startswith("grpc"):
        print(os.environ.get("GRPC_ENABLE_FORK_SUPPORT"))

sys.addaudithook(on_event)
import kvorum
kvorum.open_sync("kvorum://127.0.0.1:1").close()
"""
    environment = {name: text for name, text in os.environ.items() if "GRPC" not in name}
    output = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert set(output.split()) == {"0"}
