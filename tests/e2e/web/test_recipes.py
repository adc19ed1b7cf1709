"""The manual's applications during an outage, its throttle, and its commands for support staff.

test_web_servers.py has the outage of Flask, and tests/typescript that of Express.
"""

from pathlib import Path
from typing import Any

import pytest
from flask_limiter.commands import cli as limiter_command

import kvorum
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.patterns import FeatureFlags
from tests.integrations.asgi import client_of
from tests.support.client.outages import unreachable_target
from tests.support.pages import blocks_of
from tests.support.web.django_project import new_project

pytestmark = pytest.mark.slow


def application_of(page: str, block: int = 0) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": "manual"}
    exec(blocks_of(page)[block].partition("# Instead of a server")[0], names)
    return names


async def test_fastapi_knows_the_flags_in_its_first_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with kvorum.open(tmp_path) as kv:
        await FeatureFlags(kv).turn_on("sale")
    monkeypatch.setenv("KVORUM_TARGET", str(tmp_path))
    monkeypatch.setenv("KVORUM_HELPER", "0")
    names = application_of("docs/integrations.md", 0)
    async with names["lifespan"](None), client_of(names["app"]) as client:
        assert (await client.get("/account")).json() == [None, True]


async def test_fastapi_waits_once_in_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    with unreachable_target() as target:
        monkeypatch.setenv("KVORUM_TARGET", target)
        names = application_of("docs/integrations.md", 0)
        async with names["lifespan"](None), client_of(names["app"]) as client:
            for _ in range(3):
                assert (await client.get("/account")).json() == [None, False]
                for call in client.post("/login"), names["store"].get("a"):
                    with pytest.raises(STORE_IS_AWAY, match="earlier call"):
                        await call


SETTINGS = """
DEBUG, ALLOWED_HOSTS = False, ["testserver"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
REST_FRAMEWORK = {
    "DEFAULT_THROTTLE_CLASSES": ["mysite.throttles.Throttle"],
    "DEFAULT_THROTTLE_RATES": {"user": "1/day"},
}
"""
API = """
from django.contrib.auth.models import User
from django.core.cache import cache
from django.test import Client
from rest_framework.test import APIRequestFactory, force_authenticate
from rest_framework.views import APIView

def ask(**options):
    force_authenticate(request := APIRequestFactory().options("/"), User(pk=42))
    return APIView.as_view(**options)(request)
"""


def test_django_waits_once_in_an_outage(tmp_path: Path) -> None:
    program = """
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.django import get_flags, get_store

def has_waited(call, *arguments):
    try:
        call(*arguments)
    except STORE_IS_AWAY as error:
        return "earlier call" not in str(error)

from unittest import TestCase

browser = Client()
calls = (browser.get, "/"), (browser.post, "/order/1"), (get_store().get, "a")
waited = [has_waited(*call) for call in calls * 2]
with TestCase().assertLogs("mysite.throttles", "WARNING"):
    status = ask().status_code
[waited, get_store().timeout, status, get_flags().is_enabled("sale", default=True)]"""
    project = new_project(tmp_path)
    with unreachable_target() as target:
        project.add_settings(f'{SETTINGS}KVORUM["target"] = {target!r}')
        assert project.shell(API + program) == [[True] + [False] * 5, 5, 200, True]


def test_django_throttles_unblocks_and_logs_out(tmp_path: Path) -> None:
    program = """
import subprocess, sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch
from django.contrib.auth import get_user
from django.core.management import call_command
from rest_framework.throttling import UserRateThrottle

statuses = list(ThreadPoolExecutor(8).map(lambda _: ask().status_code, range(120)))
assert 0 < int(ask()["Retry-After"]) <= 3600
reset = "-m kvorum rate-limit reset api 42 --limit 50 --window 1h --target ./data"
subprocess.run([sys.executable, *reset.split()], check=True)
assert ask().status_code == 200

def anonymous(number):
    request = APIRequestFactory().options("/", HTTP_X_FORWARDED_FOR=f"192.0.2.{number}")
    return APIView.as_view()(request).status_code

assert [anonymous(number) for number in range(51)] == [200] * 50 + [429]
with patch("mysite.throttles.api_settings.NUM_PROXIES", 1):
    assert anonymous(1) == 200

for _ in range(2):
    assert [ask(throttle_classes=[UserRateThrottle]).status_code for _ in "12"] == [200, 429]
    cache.delete("throttle_user_pk_42")

call_command("migrate", verbosity=0)
(browser := Client()).force_login(User.objects.create_user("ann"))
assert get_user(browser).is_authenticated
with patch("getpass.getpass", return_value="another long password"):
    call_command("changepassword", "ann")
assert not get_user(browser).is_authenticated
sorted(statuses)"""
    project = new_project(tmp_path)
    project.add_settings(f'{SETTINGS}os.environ["KVORUM_HELPER"] = "0"')
    assert project.shell(API + program) == [200] * 50 + [429] * 70


def test_flask_unblocks_and_logs_out(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(close_shared_stores)
    names = application_of("docs/flask.md", 2)
    assert names["browser"].get("/").status_code == 429
    names["app"].test_cli_runner().invoke(limiter_command, "clear --key 127.0.0.1", input="y")
    assert names["browser"].get("/").status_code == 200

    browser = application_of("docs/flask.md", 1)["browser"]
    with browser.session_transaction() as session:
        key = f"sessions:session:{session.sid}"
    assert shared_store("memory:").delete(key)
    assert browser.get("/").text == "1"
