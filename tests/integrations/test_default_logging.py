"""What a program prints if it has no handlers for the log, as under uvicorn and gunicorn."""

import logging
from unittest.mock import patch

import pytest

from kvorum import KV
from kvorum.integrations.starlette import RateLimitMiddleware
from kvorum.patterns import FeatureFlags, RateLimiter
from tests.integrations.asgi import bare_response, client_of
from tests.integrations.silence import silent


async def test_ignored_errors_are_printed(kv: KV, capsys: pytest.CaptureFixture[str]) -> None:
    limited = RateLimitMiddleware(bare_response, limiter=RateLimiter(kv, "api", limit=1, window=60))
    await kv.put("flag:sale", 1)
    with patch.object(logging.root, "handlers", []):
        logging.getLogger("kvorum.client").warning("lost the connection")
        async with FeatureFlags(kv), client_of(limited) as client:
            with silent(kv):
                for _ in range(3):
                    assert (await client.get("/")).is_success
    flag, outage = capsys.readouterr().err.splitlines()
    assert "is not a feature flag" in flag
    assert "rate limits: the store is unavailable" in outage
