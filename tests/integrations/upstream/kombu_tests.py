"""The tests that kombu has for all transports."""

import os
from collections.abc import Iterator
from uuid import uuid4

import kombu
import pytest
from t.integration import common, test_redis

from kvorum.integrations.celery import Transport


@pytest.fixture
def connection() -> Iterator[kombu.Connection]:
    options = {"target": os.environ["KVORUM_TARGET"], "prefix": uuid4().hex}
    with kombu.Connection("kvorum://", transport=Transport, transport_options=options) as opened:
        yield opened


@pytest.fixture
def invalid_connection() -> kombu.Connection:
    options = {"timeout": 0.5}
    return kombu.Connection("kvorum://127.0.0.1:1", transport=Transport, transport_options=options)


class test_basics(common.BasicFunctionality):  # noqa: N801 - kombu collects these names
    pass


class test_exchanges(common.BaseExchangeTypes):  # noqa: N801 - as above
    pass


class test_messages(common.BaseMessage):  # noqa: N801 - as above
    pass


class test_event_loop(common.BaseEventLoop):  # noqa: N801 - as above
    pass


class test_priorities(test_redis.test_RedisPriority):  # noqa: N801 - as above
    """As with Redis, 0 is first, and each `drain_events` delivers one message."""
