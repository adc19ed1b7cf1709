"""Runs a Django project with the settings that docs/replace-redis.md prints."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.pages import ROOT

pytestmark = pytest.mark.slow

BEFORE, AFTER = re.findall(
    r'(?ms)^```python title="mysite/settings.py with \w+"\n(.*?)^```',
    (ROOT / "docs/replace-redis.md").read_text(),
)

APPLICATION = """
from celery import Celery

app = Celery()
app.config_from_object("django.conf:settings", namespace="CELERY")
"""

SITE = """
from importlib import import_module

from asgiref.sync import async_to_sync
from celery.contrib.testing.worker import start_worker
from channels.layers import get_channel_layer
from django.conf import settings
from django.core.cache import cache

layer = get_channel_layer()
Session = import_module(settings.SESSION_ENGINE).SessionStore

@app.task
def announce(key):
    message = {"type": "price", "value": cache.get(key)}
    async_to_sync(layer.group_send)("shop", message)
    return "sent"

session = Session()
session["cart"] = ["tea"]
session.save()
cache.clear()
cache.set("price", 4)
async_to_sync(layer.group_add)("shop", "prices")
with start_worker(app, perform_ping_check=False):
    print(announce.delay("price").get(timeout=60))
print(async_to_sync(layer.receive)("prices")["value"], Session(session.session_key)["cart"])
"""


def run(program: str, settings: str, directory: Path) -> subprocess.CompletedProcess[str]:
    (directory / "settings.py").write_text(f'SECRET_KEY = "test"\n{settings}')
    return subprocess.run(
        [sys.executable, "-c", APPLICATION + program],
        cwd=directory,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


@pytest.mark.cluster
def test_the_new_settings_serve_the_cache_sessions_tasks_and_channels(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    ran = run(SITE, AFTER.replace("kvorum://h1,h2,h3", three_nodes.target), tmp_path)
    assert (ran.stderr, ran.stdout) == ("", "sent\n4 ['tea']\n")


def test_an_old_setting_that_remains_names_its_replacement(tmp_path: Path) -> None:
    settings = BEFORE + AFTER.replace("kvorum://h1,h2,h3", "memory:")
    ran = run("app.send_task('remind')", settings, tmp_path)
    assert "no option 'visibility_timeout' in broker_transport_options: remove it" in ran.stderr
