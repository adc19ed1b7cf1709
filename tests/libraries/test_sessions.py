"""Sessions with the login libraries of Django, Flask and Express."""

import pytest

from tests.support.library_programs import Runner

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

DJANGO = """
    import copy
    import os

    import django
    from django.conf import settings

    settings.configure(
        ALLOWED_HOSTS=["testserver"],
        CACHES={"default": {"BACKEND": "kvorum.integrations.django.KvorumCache"}},
        CSRF_USE_SESSIONS=True,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        KVORUM={"target": os.environ["KVORUM_TARGET"], "timeout": 30},
        LOGIN_REDIRECT_URL="/me",
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.middleware.csrf.CsrfViewMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
        ],
        MIGRATION_MODULES={"auth": None, "contenttypes": None},
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        SESSION_ENGINE="kvorum.integrations.django_sessions",
        TEMPLATES=[{
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "OPTIONS": {"loaders": [(
                "django.template.loaders.locmem.Loader",
                {"registration/login.html": "{{ csrf_token }}"},
            )]},
        }],
    )
    django.setup()
    from django.contrib import auth
    from django.contrib.auth.models import User
    from django.contrib.auth.views import LoginView
    from django.core.management import call_command
    from django.http import HttpResponse
    from django.test import Client
    from django.urls import path

    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_user("ann", password="secret")

    def change_password(request):
        request.user.set_password("secret")
        request.user.save()
        auth.update_session_auth_hash(request, request.user)
        return HttpResponse()

    urlpatterns = [
        path("login", LoginView.as_view()),
        path("password", change_password),
        path("logout", lambda request: auth.logout(request) or HttpResponse()),
        path("me", lambda request: HttpResponse(request.user.username or "nobody")),
    ]
    browser = Client(enforce_csrf_checks=True)

    def log_in(browser, *, is_lost=False):
        form = {"csrfmiddlewaretoken": browser.get("/login").text}
        before = copy.deepcopy(browser.cookies)
        response = browser.post("/login", form | {"username": "ann", "password": "secret"})
        if is_lost:
            browser.cookies = before
        return response.status_code
"""

FLASK = """
    import os
    import threading

    from flask import Flask, request, session
    from flask_session import Session

    from kvorum.integrations.cachelib import KvorumCache

    def create_app(**options):
        app = Flask(__name__)
        cache = KvorumCache(os.environ["KVORUM_TARGET"], call_timeout=30, **options)
        app.config.update(SECRET_KEY="test", SESSION_TYPE="cachelib", SESSION_CACHELIB=cache)
        Session(app)
        return app

    has_begun, may_end = threading.Event(), threading.Event()

    def call_a_slow_service():
        has_begun.set()
        may_end.wait()

    def overlap(browser, slow, fast):
        thread = threading.Thread(target=browser.get, args=[slow])
        thread.start()
        has_begun.wait()
        browser.get(fast)
        may_end.set()
        thread.join()
"""

PYTHON = {
    "Django: a login with a CSRF token after a lost response": (
        DJANGO,
        """
        for settings.SESSION_SAVE_EVERY_REQUEST in False, True:
            log_in(browser, is_lost=True)
            print(browser.get("/me").text, log_in(browser), browser.get("/me").text)
            browser.get("/logout")
        """,
        ["nobody 302 ann"] * 2,
    ),
    "Django: the next visitor gets no cart under the key of a lost logout": (
        DJANGO,
        """
        settings.CSRF_USE_SESSIONS = False  # It would load the session in each request.
        carts = {}

        def cart(request):
            if not request.session.session_key:
                request.session.create()
            items = carts.setdefault(request.session.session_key, [])
            items += request.GET.values()
            return HttpResponse(str(items))

        urlpatterns.append(path("cart", cart))
        log_in(browser)
        print(browser.get("/cart?item=pen").text, browser.get("/cart").has_header("Vary"))
        before = copy.deepcopy(browser.cookies)
        browser.get("/logout")
        browser.cookies = before
        print(*(browser.get(page).text for page in ("/me", "/cart?item=book", "/cart")))
        """,
        ["['pen'] False", "nobody ['book'] ['book']"],
    ),
    "Django: a new password ends the other devices": (
        DJANGO,
        """
        phone = Client()
        log_in(phone), log_in(browser), browser.get("/password")
        print(browser.get("/me").text, phone.get("/me").text)
        print(log_in(phone), phone.get("/me").text)
        """,
        ["ann nobody", "302 ann"],
    ),
    "Flask-Login and Flask-WTF: a login after a lost response, without an option": (
        FLASK,
        """
        from flask_login import LoginManager, UserMixin, current_user, login_user, logout_user
        from flask_wtf.csrf import CSRFProtect, generate_csrf

        class User(UserMixin):
            def __init__(self, id):
                self.id = id

        app = create_app()
        CSRFProtect(app)
        LoginManager(app).user_loader(User)
        app.add_url_rule("/login", "form", generate_csrf)
        app.add_url_rule("/logout", "logout", lambda: str(logout_user()))
        app.add_url_rule("/me", "me", lambda: current_user.get_id() or "nobody")

        @app.post("/login")
        def log_in():
            app.session_interface.regenerate(session)
            return str(login_user(User("ann")))

        browser = app.test_client()
        for is_lost in True, False:
            form = {"csrf_token": browser.get("/login").text}
            before = browser.get_cookie("session").value
            status = browser.post("/login", data=form).status_code
            if is_lost:
                browser.set_cookie("session", before)
            print(status, browser.get("/me").text)
        browser.get("/logout")
        print(browser.get("/me").text)
        """,
        ["200 nobody", "200 ann", "nobody"],
    ),
    "Flask: a profile of OpenID Connect changes beside a cart": (
        FLASK,
        """
        app = create_app(user_field="user")

        @app.get("/callback")
        def callback():
            session["user"] = {"sub": "ann", "access_token": request.args["token"]}
            return ""

        @app.get("/add")
        def add():
            call_a_slow_service()
            session["cart"] = ["book"]
            return ""

        app.add_url_rule("/", "home", lambda: [session["user"]["access_token"], session["cart"]])
        browser = app.test_client()
        browser.get("/callback?token=old")
        overlap(browser, "/add", "/callback?token=new")
        print(browser.get("/").json)
        """,
        ["['new', ['book']]"],
    ),
    "Flask: a second factor does not pass to the next user": (
        FLASK,
        """
        app = create_app(user_field="uid")

        @app.get("/login/<name>")
        def log_in(name):
            session.update(uid=name, verified=False)
            return ""

        @app.get("/confirm")
        def confirm():
            call_a_slow_service()
            session["verified"] = True
            return ""

        app.add_url_rule("/", "home", lambda: [session["uid"], session["verified"]])
        browser = app.test_client()
        browser.get("/login/ann")
        overlap(browser, "/confirm", "/login/bob")
        print(browser.get("/").json)
        """,
        ["['bob', False]"],
    ),
}

PACKAGES = (
    "express@5.3.0 express-session@1.19.0 passport@0.7.0 passport-local@1.0.0 "
    "connect-flash@0.1.1 csrf-sync@4.2.1"
)

EXPRESS = """
    import { once } from "node:events";
    import express from "express";
    import session from "express-session";
    import { expressStore, Kvorum } from "kvorum";

    const kv = await Kvorum.connect({ timeoutMs: 30_000 });
    const app = express();
    const settings = { secret: "test", resave: false, saveUninitialized: false };
    const sessions = (options) =>
      session({ store: expressStore(session, kv, options), ...settings });
    const server = app.listen(0, "127.0.0.1");
    await once(server, "listening");

    let cookie = "";
    async function send(path, { isLost = false, ...options } = {}) {
      const url = `http://127.0.0.1:${server.address().port}${path}`;
      const headers = { cookie, connection: "close", ...options.headers };
      const response = await fetch(url, { ...options, headers });
      if (!isLost) cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
      return response.ok ? response.text() : `${response.status} ${await response.text()}`;
    }
"""
PASSPORT = """
    import flash from "connect-flash";
    import passport from "passport";
    import LocalStrategy from "passport-local";

    passport.use(new LocalStrategy((id, password, done) => done(null, { id, token: "old" })));
    passport.serializeUser((user, done) => done(null, user));
    passport.deserializeUser((user, done) => done(null, user));
    app.use(sessions(), flash());
    app.get("/logo", (request, response) => response.send("logo"));
    app.use(passport.session());
    app.get("/login", passport.authenticate("local"), (request, response) => response.end());
    app.get("/me", (request, response) => response.send(request.user?.id ?? "nobody"));
    const LOGIN = "/login?username=ann&password=secret";
"""

JAVASCRIPT = {
    "Passport needs no option": (
        PASSPORT,
        """
        app.get("/logout", (request, response) =>
          request.logout(() => (request.flash("info", "bye"), response.end())),
        );
        app.get("/messages", (request, response) => response.json(request.flash("info")));
        await send(LOGIN);
        console.log(await send("/me"));
        await send("/logout");
        console.log(await send("/logo"), await send("/me"), await send("/messages"));
        """,
        ["ann", 'logo nobody ["bye"]'],
    ),
    "Passport: a route that stores something before it always gets the error": (
        PASSPORT.replace('app.get("/logo",', 'app.get("/early", add).get("/logo",'),
        """
        function add(request, response) {
          request.session.cart = "book";
          response.send("added");
        }
        app.get("/late", add);
        for (const path of ["/early", "/late", "/early"]) {
          cookie = "";
          console.log((await send(path)).match(/^500|^added|passport.initialize/g).join(" "));
        }
        """,
        ["500 passport.initialize", "added", "500 passport.initialize"],
    ),
    "Passport: a user who is logged in sends the login several times at once": (
        PASSPORT,
        """
        const users = new Set();
        for (let i = 0; i < 20; i++) {
          await send(LOGIN);
          await Promise.all([send(LOGIN, { isLost: true }), send(LOGIN), send(LOGIN)]);
          users.add(await send("/me"));
        }
        console.log(...users);
        """,
        ["ann"],
    ),
    "Passport: the token of the user changes beside a cart": (
        PASSPORT,
        """
        app.get("/refresh", (request, response) => ((request.user.token = "new"), response.end()));
        app.get("/add", async (request, response) => {
          await send("/refresh");
          request.session.cart = "book";
          response.end();
        });
        app.get("/", (request, response) => response.json([request.user, request.session.cart]));
        await send(LOGIN);
        await send("/add");
        console.log(await send("/"));
        """,
        ['[{"id":"ann","token":"new"},"book"]'],
    ),
    "csrf-sync: a login after a lost response": (
        'import { csrfSync } from "csrf-sync";',
        """
        const { generateToken, csrfSynchronisedProtection } = csrfSync();
        app.use(sessions({ userField: "userId" }), csrfSynchronisedProtection);
        app.get("/login", (request, response) => response.send(generateToken(request)));
        app.post("/login", (request, response) =>
          request.session.regenerate(() => {
            request.session.userId = 7;
            response.send("welcome");
          }),
        );
        for (const isLost of [true, false]) {
          const headers = { "x-csrf-token": await send("/login") };
          console.log(await send("/login", { method: "POST", headers, isLost }));
        }
        """,
        ["welcome", "welcome"],
    ),
    "an application without Passport must name the field of its user": (
        "",
        """
        app.use(sessions());
        app.get("/login", (request, response) => ((request.session.uid = 7), response.end()));
        console.log((await send("/login")).match(/^500|userField: \\S+/g).join(" "), !cookie);
        """,
        ['500 userField: "userId" userField: false. true'],
    ),
}


@pytest.mark.parametrize(("beginning", "program", "lines"), PYTHON.values(), ids=PYTHON)
def test_python(python: Runner, beginning: str, program: str, lines: list[str]) -> None:
    assert python(beginning, program) == lines


@pytest.mark.parametrize(("beginning", "program", "lines"), JAVASCRIPT.values(), ids=JAVASCRIPT)
def test_express(javascript: Runner, beginning: str, program: str, lines: list[str]) -> None:
    assert javascript(EXPRESS, beginning, program, "server.close(), await kv.close();") == lines
