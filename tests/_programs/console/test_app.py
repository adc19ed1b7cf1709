"""What all pages share: errors as pages, messages, forms and formats."""

import math
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import KV, errors
from kvorum._programs.console import context, formats
from kvorum._programs.console.context import form_of, redirect, url
from kvorum._programs.console.pages import cluster
from tests.support.web.consoles import HTML, web_client


@pytest.mark.parametrize(
    ("method", "error", "status", "text"),
    [
        ("GET", errors.NoLeader(HTML), 503, "loads when the store is back"),
        ("GET", errors.PermissionDenied(HTML), 403, "No permission"),
        ("GET", errors.InvalidArgument(HTML), 400, "not possible"),
        ("POST", errors.DeadlineExceeded(HTML, maybe_applied=True), 503, "may have been applied"),
        ("POST", errors.NoLeader(HTML), 503, "Nothing was changed"),
        ("POST", errors.QuotaExceeded(HTML), 507, "is full"),
    ],
)
async def test_an_error_of_the_store_is_a_page(  # noqa: PLR0917 - fixtures and parameters
    memory: KV,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    error: Exception,
    status: int,
    text: str,
) -> None:
    async def fail(_: Request) -> Response:
        raise error

    monkeypatch.setattr(cluster, "routes", [Route("/", fail, methods=[method])])
    async with web_client(memory) as web:
        answer = await web.request(method, "/")
    assert (answer.status_code, text in answer.text) == (status, True)
    assert "&lt;script&gt;" in answer.text
    assert "<script>" not in answer.text


async def test_a_form_is_bounded_and_its_message_is_shown_once(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def echo(request: Request) -> Response:
        return redirect(request, "/", (await form_of(request))["text"])

    monkeypatch.setattr(cluster, "routes", [*cluster.routes, Route("/e", echo, methods=["POST"])])
    monkeypatch.setattr(context, "MAX_FORM_BYTES", 100)
    async with web_client(memory) as web:
        await web.post("/e", data={"text": "Grüße <b>"}, follow_redirects=False)
        assert "Grüße" not in (await web.get("/", headers={context.REFRESH_HEADER: "1"})).text
        assert "Grüße &lt;b&gt;" in (await web.get("/")).text
        assert "Grüße" not in (await web.get("/")).text
        assert (await web.post("/e", data={"other": "x"})).status_code == 400
        assert (await web.post("/e", data={"text": "x" * 100})).status_code == 413


async def test_a_store_without_nodes_has_a_first_page(web: httpx.AsyncClient) -> None:
    assert "in the memory of the console" in (await web.get("/")).text


def test_an_address_keeps_separators_readable() -> None:
    assert url("/keys", prefix="a:b/c &d", after=None, page=0) == "/keys?prefix=a:b/c%20%26d&page=0"


def test_formats() -> None:
    numbers = [formats.number(value) for value in (0, 0.254, 12.54, 99.99, 1234567)]
    assert numbers == ["0", "0.25", "12.5", "100", "1,234,567"]
    assert [formats.duration(one) for one in (timedelta(2.2), math.inf)] == ["2d4h", "forever"]
    assert formats.relative(datetime.now(UTC) - timedelta(hours=3)) == "3h ago"


async def test_a_form_with_too_many_fields_is_refused(web: httpx.AsyncClient) -> None:
    answer = await web.post("/record/new", content=b"a&" * context.MAX_FORM_FIELDS)
    assert (answer.status_code, "at most 1,000 fields" in answer.text) == (413, True)
