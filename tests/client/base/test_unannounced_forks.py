"""The master process of uWSGI can fork after any call, so gRPC must not run between two calls."""

import asyncio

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
