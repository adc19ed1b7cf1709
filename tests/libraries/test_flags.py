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
    "a query set of Django, also in an async view": (
        """
        import asyncio

        import django
        from django.conf import settings
        from django.core.management import call_command

        settings.configure(
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
            INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        )
        django.setup()
        call_command("migrate", verbosity=0)
        from django.contrib.auth.models import User

        user = User.objects.create(username="ann")
        user.groups.create(name="staff")
        flags = FeatureFlags(kv)
        flags.set("checkout", percentage=100, where={"groups": ["testers"]})
        flags.set("reports", where={"groups": ["staff"]})

        def view():
            groups = user.groups.values_list("name", flat=True)
            return flags.evaluate_all({"user_id": user.pk, "groups": groups})

        async def async_view():
            return view()  # Django refuses the query here.

        print(view())
        print(asyncio.run(async_view()))
        """,
        ["{'checkout': True, 'reports': True}", "{'checkout': True}"],
    ),
    "the client of OpenFeature": (
        """
        from openfeature import api
        from openfeature.evaluation_context import EvaluationContext

        from kvorum.integrations.openfeature import KvorumProvider

        flags = FeatureFlags(kv)
        flags.set("reports", where={"roles": ["staff"]})
        api.set_provider_and_wait(KvorumProvider(flags))
        for roles in {"staff": "since May"}, {}:
            context = EvaluationContext("ann", {"roles": roles.keys()})
            print(api.get_client().get_boolean_value("reports", False, context))
        api.shutdown()
        """,
        ["True", "False"],
    ),
}


@pytest.mark.parametrize(("program", "lines"), PROGRAMS.values(), ids=PROGRAMS)
def test_python(python: Runner, program: str, lines: list[str]) -> None:
    assert python(BEGINNING, program) == lines
