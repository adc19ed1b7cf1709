"""Feature flags in the views of web frameworks."""

import pytest

from tests.support.library_programs import Runner

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

BEGINNING = """
    import os

    import kvorum
    from kvorum.patterns.sync import FeatureFlags

    kv = kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=30)
"""

PROGRAMS = {
    "an object for each request of Flask": (
        """
        from flask import Flask, request

        app = Flask(__name__)

        @app.get("/")
        def home():
            context = {"user_id": request.args["user"]}
            return "new" if FeatureFlags(kv).is_enabled("design", context) else "old"

        FeatureFlags(kv).set("design", users=["ann"])
        print(*(app.test_client().get(f"/?user={user}").text for user in ("ann", "bob")))
        """,
        ["new old"],
    ),
}


@pytest.mark.parametrize(("program", "lines"), PROGRAMS.values(), ids=PROGRAMS)
def test_python(python: Runner, program: str, lines: list[str]) -> None:
    assert python(BEGINNING, program) == lines
