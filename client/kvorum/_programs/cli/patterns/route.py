"""`Route`: a handler that posts each job to the application, which can be in any language.

Rules of this file:

- A job that the route cannot have received uses no attempt. Each job therefore gets a new
  connection: a reused one can break before the request has arrived, and nobody could tell.
- Only the operator chooses where a job goes. Redirects and the proxies of the environment are not
  used.
- The signatures are those of the specification Standard Webhooks.
"""

import asyncio
import base64
import hmac
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from pathlib import Path
from typing import Final, Self
from urllib.parse import quote

import aiohttp
from yarl import URL

from kvorum._base.protocol.exposure import is_loopback_host
from kvorum.errors import InvalidArgument
from kvorum.patterns.queue.failures import AttemptFailed, Failure
from kvorum.patterns.queue.job import Job

CONTENT_TYPES: Final = {
    "json": "application/json",
    "text": "text/plain; charset=utf-8",
    "bytes": "application/octet-stream",
    "msgpack": "application/msgpack",
}

_CONNECT_SECONDS: Final = 10.0
_REFUSED_PAUSE_SECONDS: Final = 1.0
"""How long a slot rests after a refused connection. Its job then returns to all workers."""
_MAX_RETRY_AFTER_SECONDS: Final = 7 * 86_400.0
_ERROR_BYTES: Final = 300
_MAX_HEADER_BYTES: Final = 1 << 20
"""The default is 8 KB, so a long security policy would let a finished job run again."""
_MIN_SECRET_BYTES: Final = 24
_REMEDY: Final = 'create one with: echo "whsec_$(openssl rand -base64 32)"'


class Route:
    """An async handler for jobs of the type bytes, within one `async with`."""

    def __init__(
        self, url: str, content_type: str, secret_file: Path | None, time_limit: float | None
    ) -> None:
        self._url = _parse(url)
        self._content_type = content_type
        self._secrets = () if secret_file is None else _read_secrets(secret_file)
        if not (self._secrets or is_loopback_host(self._url.host or "")):
            raise InvalidArgument(
                f"others can reach {self}, so it must be able to verify its jobs: give"
                f" --secret-file. To get a secret, {_REMEDY}"
            )
        # Waiting for a connection must not end with the time limit, which uses an attempt.
        self._patience_seconds = (time_limit or math.inf) / 3
        self._session: aiohttp.ClientSession

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(force_close=True, limit=0, ttl_dns_cache=1),
            cookie_jar=aiohttp.DummyCookieJar(),
            max_line_size=_MAX_HEADER_BYTES,
            max_field_size=_MAX_HEADER_BYTES,
            timeout=aiohttp.ClientTimeout(connect=min(_CONNECT_SECONDS, self._patience_seconds)),
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def __call__(self, job: Job[bytes]) -> None:
        try:
            async with self._session.post(
                self._url, data=job.value, headers=self._headers(job), allow_redirects=False
            ) as response:
                if not 200 <= response.status < 300:
                    raise AttemptFailed(await _failure_of(response))
                async for _ in response.content.iter_any():  # The route may still be working.
                    pass
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            await asyncio.sleep(min(_REFUSED_PAUSE_SECONDS, self._patience_seconds))
            cause = error if isinstance(error, aiohttp.ClientConnectorError) else "no answer"
            reason = f"the job waits for the route: {cause}"
            raise AttemptFailed(Failure(reason, pause_seconds=0, counts=False)) from None
        except aiohttp.ClientError as error:  # Its text can contain the URL with a password.
            reason = f"the route has sent no complete response ({type(error).__name__})"
            raise AttemptFailed(Failure(reason)) from None

    def _headers(self, job: Job[bytes]) -> dict[str, str]:
        headers = {
            "Content-Type": self._content_type,
            "Kvorum-Job-Id": job.id,
            "Kvorum-Run-Id": job.run_id,
            "Kvorum-Attempt": str(job.attempt),
        }
        if job.group is not None:
            headers["Kvorum-Group"] = quote(job.group, safe="", errors="surrogateescape")
        if self._secrets:
            now = str(int(time.time()))
            signed = f"{job.run_id}.{now}.".encode() + job.value
            digests = (hmac.digest(secret, signed, "sha256") for secret in self._secrets)
            signatures = " ".join(f"v1,{base64.b64encode(one).decode()}" for one in digests)
            headers |= {
                "Webhook-Id": job.run_id,
                "Webhook-Timestamp": now,
                "Webhook-Signature": signatures,
            }
        return headers

    def __str__(self) -> str:
        """The URL without the parts that can contain a password."""
        return str(self._url.with_user(None).with_query(None))


def _parse(text: str) -> URL:
    with suppress(ValueError):
        if (url := URL(text)).scheme in ("http", "https") and url.host:
            return url
    raise InvalidArgument("a route needs a URL such as http://127.0.0.1:3000/jobs/emails")


def _read_secrets(file: Path) -> Sequence[bytes]:
    """A file has two secrets while they are replaced. Each request is signed with all of them."""
    secrets: list[bytes] = []
    try:
        words = file.read_text("utf-8-sig").split()
        secrets = [base64.b64decode(one.removeprefix("whsec_"), validate=True) for one in words]
    except OSError as error:
        raise InvalidArgument(f"cannot read {file}: {error.strerror}") from None
    except ValueError:
        pass
    if min(map(len, secrets), default=0) < _MIN_SECRET_BYTES:
        raise InvalidArgument(
            f"each line of {file} must be whsec_ and at least {_MIN_SECRET_BYTES} random bytes as"
            f" base64, in UTF-8: {_REMEDY}"
        )
    return secrets


async def _failure_of(response: aiohttp.ClientResponse) -> Failure:
    body = b""
    with suppress(aiohttp.ClientError):  # The status has already decided.
        while part := await response.content.read(_ERROR_BYTES - len(body)):
            body += part
    text = " ".join(body.decode(errors="replace").split())
    return Failure(
        f"HTTP {response.status}: {text}".removesuffix(": "),
        is_final=response.status == HTTPStatus.GONE,
        pause_seconds=_retry_after(response.headers.get("Retry-After", "").strip()),
    )


def _retry_after(text: str) -> float | None:
    """Return the seconds for a number or a date. For other text, the backoff applies."""
    with suppress(ValueError, OverflowError):
        date = parsedate_tz(text)
        seconds = float(text) if date is None else max(mktime_tz(date) - time.time(), 0)
        if seconds >= 0:
            return min(seconds, _MAX_RETRY_AFTER_SECONDS)
    return None
