"""Makes the tests of channels_redis use `KvorumLayer` instead of its two layers."""

import os
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from kvorum.integrations.channels import KvorumLayer


class Layer(KvorumLayer):
    def __init__(self, hosts: object = None, **options: Any) -> None:
        del hosts
        super().__init__(os.environ["KVORUM_TARGET"], timeout=30, **options)

    async def close_pools(self) -> None:
        """The layer has no connections that belong to an event loop."""


@pytest.fixture(autouse=True)
def _empty_store() -> Iterator[None]:
    yield
    async_to_sync(Layer().flush)()


vars(import_module("channels_redis.core"))["RedisChannelLayer"] = Layer
vars(import_module("channels_redis.pubsub"))["RedisPubSubChannelLayer"] = Layer
