"""An application of Flask under web servers that fork their workers from a loaded application."""

from pathlib import Path
from textwrap import dedent

import httpx
import pytest

from tests.support.eventually import DEADLINE_SECONDS
from tests.support.web.web_servers import NO_AUTHORITIES, running

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

APPLICATION = """
    import os
    import threading

    import kvorum
    from flask import Flask
    from kvorum.patterns.sync import Counter, FeatureFlags

    kv = kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=30)
    flags = FeatureFlags(kv)
    flags.turn_on("greeting")
    app = Flask(__name__)

    def poll_settings():
        while True:
            kv.get("settings")

    threading.Thread(target=poll_settings, daemon=True).start()

    @app.get("/")
    def home():
        greeting = "Hello" if flags.is_enabled("greeting") else "Go away"
        return f"{greeting}, visitor {Counter(kv, 'visits').add()}"
"""

SERVERS = {
    "gunicorn": "gunicorn site_app:app --chdir FOLDER --bind fd://{fd} --preload --max-requests 2",
    "uwsgi": (
        "uwsgi --module site_app:app --chdir FOLDER --http-socket fd://{fd} --master --need-app "
        "--processes 2 --enable-threads --py-call-uwsgi-fork-hooks --die-on-term"
    ),
}


@pytest.mark.parametrize("command", SERVERS.values(), ids=SERVERS)
def test_workers_work_beside_a_thread_of_the_master(
    target: str, tmp_path: Path, command: str
) -> None:
    (tmp_path / "site_app.py").write_text(dedent(APPLICATION), "utf-8")
    with (
        running(command.replace("FOLDER", str(tmp_path)), target, tmp_path / "log") as address,
        httpx.Client(timeout=DEADLINE_SECONDS, trust_env=False, verify=NO_AUTHORITIES) as browser,
    ):
        pages = [browser.get(address, headers={"Connection": "close"}).text for _ in range(8)]
    assert pages == [f"Hello, visitor {number}" for number in range(1, 9)]
