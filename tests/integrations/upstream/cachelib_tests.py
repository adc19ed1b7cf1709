"""Runs the tests that cachelib has for its backends."""

import os
from itertools import count
from typing import Any

import pytest
from clear import ClearTests
from common import CommonTests
from delete_many_with_prefix import DeleteManyWithPrefixTests
from has import HasTests
from serializer import SerializerTests

from kvorum.integrations.cachelib import KvorumCache

numbers = count()


@pytest.fixture(autouse=True)
def cache_factory(request: pytest.FixtureRequest) -> None:
    def create(_: object, *, key_prefix: str = "test", **options: Any) -> KvorumCache:
        """An empty cache."""
        prefix = f"{key_prefix.rstrip(':')}-{next(numbers)}"
        cache = KvorumCache(os.environ["KVORUM_TARGET"], prefix=prefix, call_timeout=30, **options)
        cache.clear()
        return cache

    request.cls.cache_factory = create


class TestKvorumCache(
    CommonTests, ClearTests, HasTests, DeleteManyWithPrefixTests, SerializerTests
):
    pass
