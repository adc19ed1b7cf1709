"""A generated browser uses `request.session`, and a model says which values it may see.

A *round* has up to three requests, whose steps interleave at random: a request is sent with the
cookies of that moment, loads its session, saves it, and its response arrives. It can be cancelled
in its view, and its response can be lost. A double click is a round with two equal requests, of
which only the second response arrives. The rules:

- Cookies never show a login whose response arrived after they were copied.
- After a round, a field has a value that a request of the round gave it. It keeps its previous
  value only if no response to such a request arrived. This includes logins and log-outs.
- With `user_field`, all tokens share the other fields, so these do not need the response.
- With `user_field`, `Session.user` and `of_user` agree with the field, for all tokens.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from http.cookies import SimpleCookie
from random import Random

import pytest
from starlette.responses import Response

from kvorum.integrations.starlette import SessionMiddleware
from kvorum.patterns import SessionStore
from tests.support.client import log_clock
from tests.support.seeds import seeds

stop_clock = log_clock.stop_clock

SHARED = ("cart", "order")
FIELDS = ("user", "role", *SHARED)
ROUNDS = 60


@dataclass
class Request:
    """Its view sets the fields of `changes`, and removes those whose value is None."""

    changes: dict = field(default_factory=dict)
    clears: bool = False
    fate: str = "delivered"
    is_saved: bool = False

    @property
    def effects(self):
        return dict.fromkeys(FIELDS if self.clears else ()) | self.changes

    async def steps(self, store, options, cookies):
        """Yield after each step. `cookies` is the jar of the browser."""
        header = "; ".join(map("=".join, cookies.items()))
        scope = {"type": "http", "headers": [(b"cookie", header.encode())]}
        is_loaded, may_save, messages = asyncio.Event(), asyncio.Event(), asyncio.Queue()

        async def view(scope, receive, send):
            data = scope["session"]
            self.session, self.seen = scope["state"]["session"].current, dict(data)
            if self.clears:
                data.clear()
            for name, value in self.changes.items():
                data.pop(name, None) if value is None else data.update({name: value})
            is_loaded.set()
            await may_save.wait()
            await Response()(scope, receive, send)

        yield
        app = SessionMiddleware(
            view, store=store, request_session=True, **{"user_field": False} | options
        )
        task = asyncio.create_task(app(scope, None, messages.put))
        task.add_done_callback(lambda _: is_loaded.set())
        await is_loaded.wait()
        yield
        task.cancel() if self.fate == "cancelled" else may_save.set()
        with suppress(asyncio.CancelledError):
            await task
            self.is_saved = True
        yield
        if self.fate == "delivered":
            start = messages.get_nowait()
            assert start["status"] == 200
            for text in (value for name, value in start["headers"] if name == b"set-cookie"):
                [(name, cookie)] = SimpleCookie(text.decode()).items()
                cookies[name] = cookie.value
                if cookie["max-age"] == "0":
                    del cookies[name]


def random_round(random, number):
    def random_request(value):
        changes, clears = random.choice(
            [
                ({"user": value}, False),
                ({"user": value, "cart": value}, False),
                ({"user": value}, True),
                ({"user": None}, False),
                ({}, True),
                ({"order": value}, True),
                ({"cart": None, "order": value}, False),
                *(({name: value}, False) for name in ("role", *SHARED, *SHARED)),
                ({random.choice(SHARED): None}, False),
                ({}, False),
            ]
        )
        return Request(changes, clears, random.choice([*["delivered"] * 5, "lost", "cancelled"]))

    requests = [random_request(f"{number}{letter}") for letter in "abc"[: random.randint(1, 3)]]
    if random.random() < 0.3:
        first = requests[0]
        return [Request(first.changes, first.clears, fate) for fate in ("lost", "delivered")]
    return requests


class Browser:
    def __init__(self, store, options):
        self.store, self.options, self.has_users = store, options, "user_field" in options
        self.cookies, self.data, self.logins = {}, {}, frozenset([None])
        self.copies = []
        """Earlier cookies, each with the logins that had arrived by then."""

    async def look(self, cookies, fate="cancelled"):
        """Send a request that only reads."""
        request = Request(fate=fate)
        async for _ in request.steps(self.store, self.options, cookies):
            pass
        if self.has_users and request.session is not None:
            assert request.session.user == request.seen.get("user")
            if request.session.user is not None:
                listed = await self.store.of_user(request.session.user)
                assert request.session.id in [session.id for session in listed]
        return request

    async def play(self, requests, random):
        before = dict(self.cookies)
        running = [(one, one.steps(self.store, self.options, self.cookies)) for one in requests]
        await anext(running[0][1])  # The first click is sent first.
        while running:
            request, steps = random.choice(running)
            if await anext(steps, "ended"):
                running.remove((request, steps))
                if request.fate == "delivered":
                    self.logins |= {request.changes.get("user")}
            if (self.cookies, self.logins) not in self.copies:
                self.copies.append((dict(self.cookies), self.logins))
            cookies, logins = random.choice(self.copies[-4:])
            assert (await self.look(cookies)).seen.get("user") in logins

        now = await self.look(self.cookies, random.choice(["delivered", "lost", "cancelled"]))
        for name in FIELDS:
            assert now.seen.get(name) in self.allowed(name, requests), (name, self.data, requests)
        self.data = now.seen

        earlier = await self.look(before)
        if self.allowed("user", requests) == {None}:
            assert "user" not in earlier.seen
        if self.has_users and earlier.session and now.session:
            for name in SHARED if earlier.session.id == now.session.id else ():
                assert earlier.seen.get(name) == now.seen.get(name)

    def allowed(self, name, requests):
        """The values that the field may have after these requests. None means that it is absent."""
        saved = [one for one in requests if one.is_saved]
        delivered = [one for one in saved if one.fate == "delivered"]
        writers = [one for one in saved if name in one.effects]
        values = {one.effects[name] for one in writers}
        is_shared = self.has_users and name in SHARED
        if not any(
            one.fate == "delivered" or (is_shared and one.session and not one.clears)
            for one in writers
        ):
            values.add(self.data.get(name))
        is_double_click = all(one.effects == requests[0].effects for one in requests)
        for one in () if is_double_click and delivered else saved:
            if one.fate == "lost":
                # A log-out needs no response, and the login of another user is also a log-out.
                ends = one.clears or (name == "user" and name in one.changes and self.has_users)
            else:
                # If overlapping requests create sessions, the browser keeps only one of them.
                is_late_login = "user" in one.changes and any(other.clears for other in saved)
                creates = one.clears or one.session is None or is_late_login
                ends = creates and len(saved) > 1 and name not in one.changes
            if ends:
                values.add(None)
        return values


@seeds(6)
@pytest.mark.parametrize(
    "options",
    [{}, {"login_fields": ["user", "role"]}, {"user_field": "user", "login_fields": ["role"]}],
    ids=["default", "login_fields", "user_field"],
)
@pytest.mark.slow
async def test_a_browser_gets_its_logins_and_keeps_its_changes(kv, stop_clock, options, seed):
    random, browser = Random(seed), Browser(SessionStore(kv, ttl=86_400), options)
    for number in range(ROUNDS):
        seconds = random.choice([1, 1, 1, 1, 61])
        stop_clock(await log_clock.log_time(kv) + timedelta(seconds=seconds))
        await browser.play(random_round(random, number), random)
