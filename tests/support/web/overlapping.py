"""A browser whose requests overlap, and a model of the session that they leave, for any framework.

A view is a list of steps. It reads the session, waits until the test lets it continue, and carries
out its steps. All requests of a round are sent with the same cookie, but one may reach the server
only after another has ended, and a response may get lost. The field `user` has the ID of the user,
or an object with this ID. `verified` is a further login field, and `admin` is a right that the
application has not named. Both hold the ID of the user who earned them.
"""

from collections.abc import Awaitable, Callable, Container, Iterator
from dataclasses import dataclass, field
from http.cookies import SimpleCookie
from itertools import product
from random import Random
from typing import Any, NamedTuple, Protocol

type Steps = list[list[Any]]
type Fields = dict[str, Any]

ANN: Fields = {"id": "ann", "token": "old"}
RIGHTS = ("verified", "admin")
_DROP_RIGHTS = [["pop", name] for name in RIGHTS]

ORDINARY: dict[str, Steps] = {
    "poll": [],
    "add to cart": [["append", "cart", "pen"]],
    "check out": [["pop", "cart"], ["set", "order", 7]],
    "flash a message": [["append", "messages", "saved"]],
    "show messages": [["pop", "messages"]],
    "choose a theme": [["set", "theme", "dark"]],
    "dismiss a hint": [["set", "hint", False]],
    "follow next": [["set", "next", None]],
    "begin OAuth": [["set", "state", "new"]],
    "become admin": [["grant", "admin"]],
    "refresh a token": [["member", "token", "new"]],
    "revoke a token": [["member", "token", None]],
    "note the visit": [["member", "visited", 1]],
}
LOGINS: dict[str, Steps] = {
    "OAuth callback": [["pop", "state"], *_DROP_RIGHTS, ["set", "user", "bob"]],
    "login": [["renew"], *_DROP_RIGHTS, ["set", "user", "bob"]],
    "login after clear": [["clear"], ["set", "user", {"id": "eve"}]],
    "login of Ann": [["renew"], *_DROP_RIGHTS, ["set", "user", ANN]],
}
LOGOUTS: dict[str, Steps] = {
    "logout": [["end"]],
    "logout by removal": [["pop", "user"], *_DROP_RIGHTS],
    "logout with a message": [["clear"], ["append", "messages", "bye"]],
}
VIEWS = (
    ORDINARY
    | LOGINS
    | LOGOUTS
    | {"second factor": [["grant", "verified"]], "change password": [["renew"]]}
)
VISITOR: Fields = {"cart": ["book"], "messages": ["hi"], "hint": True, "next": "/", "state": "old"}


class Answer(NamedTuple):
    status: int
    set_cookie: list[str]


class Site(Protocol):
    renews_by_copy: bool
    """A new ID begins an empty session, into which the view copies the fields that it has read."""
    repeats_cookie: bool
    """A request that does not fail sets the cookie again, as long as its key is valid."""

    async def begin(
        self, cookie: str, steps: Steps
    ) -> tuple[Fields, Callable[[], Awaitable[Answer]]]:
        """Return the fields that the view has read, and a function that lets it finish."""


def carry_out(steps: Steps, session: Any, **calls: Callable[[], object]) -> None:
    """`calls` has the functions of the framework for "renew", "clear" and "end".

    "member" sets a member of the user's object, or removes it for the value None.
    """
    for step in steps:
        match step:
            case ["set", name, value]:
                session[name] = value
            case ["pop", name]:
                session.pop(name, None)
            case ["append", name, value]:
                session[name] = [*session.get(name, []), value]
            case ["grant", name]:
                if "user" in session:
                    session[name] = _user_in(session)
            case ["member", name, value]:
                if isinstance(user := session.get("user"), dict):
                    members = (user | {name: value}).items()
                    session["user"] = {key: one for key, one in members if one is not None}
            case [call]:
                calls[call]()


def _user_in(fields: Fields) -> str | None:
    user = fields.get("user")
    return user["id"] if isinstance(user, dict) else user


def _flat(fields: Fields) -> Fields:
    """The members of the user's object count like fields."""
    if not isinstance(user := fields.get("user"), dict):
        return fields
    return fields | {f"user.{name}": one for name, one in user.items()} | {"user": user["id"]}


@dataclass
class Request:
    name: str
    seen: Fields = field(default_factory=dict)
    missed: list[Request] = field(default_factory=list)
    """The requests that ended while this one was running."""
    answer: Answer = field(default_factory=lambda: Answer(0, []))

    @property
    def own(self) -> Fields:
        own = dict(self.seen)
        carry_out(VIEWS[self.name], own, renew=lambda: None, clear=own.clear, end=own.clear)
        return own

    @property
    def changes(self) -> Fields:
        """The value of a removed field is `...`."""
        seen = _flat(self.seen)
        own = dict.fromkeys(seen, ...) | _flat(self.own)
        return {name: value for name, value in own.items() if value != seen.get(name, ...)}


class Browser:
    def __init__(self, site: Site) -> None:
        self._site, self.cookie = site, ""

    def receive(self, answer: Answer) -> None:
        for header in answer.set_cookie:
            [cookie] = SimpleCookie(header).values()
            self.cookie = f"{cookie.key}={cookie.value}" if cookie.value else ""

    async def get(self, steps: Steps) -> Fields:
        seen, finish = await self._site.begin(self.cookie, steps)
        self.receive(answer := await finish())
        assert answer.status == 200
        return seen

    async def overlap(
        self, names: list[str], order: list[int], lost: Container[int] = ()
    ) -> list[Request]:
        """Each number is twice in `order`: its request reads, and later it ends.

        The responses of the requests in `lost` do not reach the browser.
        """
        cookie, running, ended = self.cookie, {}, list[Request]()
        for number in order:
            if number not in running:
                seen, finish = await self._site.begin(cookie, VIEWS[names[number]])
                running[number] = Request(names[number], seen), finish, len(ended)
                continue
            request, finish, ended_before = running[number]
            request.answer, request.missed = await finish(), ended[ended_before:]
            if number not in lost:
                self.receive(request.answer)
            ended.append(request)
        return ended


def _pairs() -> Iterator[tuple[list[str], list[int]]]:
    for first, second in product(VIEWS, repeat=2):
        yield [first, second], [0, 1, 0, 1]
        if first not in ORDINARY:  # The cookie of the second request may be outdated.
            yield [first, second], [0, 0, 1, 1]


def _triples(count: int) -> Iterator[tuple[list[str], list[int]]]:
    random = Random(1)
    for _ in range(count):
        names = random.choices(list(VIEWS), k=3)
        # A request whose session had ended before it arrived is that of a new visitor.
        if LOGOUTS.keys() & names and LOGINS.keys() & names:
            yield names, [0, 1, 2, 0, 1, 2]
        else:
            yield names, random.sample([0, 1, 2] * 2, 6)


async def _browser_with(site: Site, fields: Fields) -> Browser:
    browser = Browser(site)
    await browser.get([["set", name, value] for name, value in fields.items()])
    return browser


async def check_model(site: Site, user: Fields | None) -> None:
    """Overlap all pairs and random triples of requests, in a session with this user."""
    before = VISITOR | ({"user": user} if user else {})
    failures = []
    for names, order in [*_pairs(), *_triples(100)]:
        if user is None and not LOGINS.keys() & names:
            continue  # A visitor differs from a user only beside a login.
        browser = await _browser_with(site, before)
        requests = await browser.overlap(names, order)
        after = await browser.get([])
        if faults := list(_faults(site, _flat(before), requests, _flat(after))):
            failures.append(f"{faults}: {names} in the order {order} left {after}")
    assert not failures, "\n".join(failures)


async def check_lost_responses(site: Site, user: Fields | None) -> None:
    """Lose the response of each request that can change the cookie, alone and beside others."""
    before = VISITOR | ({"user": user} if user else {})
    special = [name for name in VIEWS if name not in ORDINARY]
    rounds = [([name], [0, 0], {0}) for name in special]
    rounds += [
        ([name] * 2, order, {0}) for name in special for order in ([0, 1, 0, 1], [0, 0, 1, 1])
    ]
    random = Random(2)
    for _ in range(40):
        names = [*random.choices(special, k=2), random.choice([*ORDINARY])]
        rounds.append((names, random.sample([0, 1, 2] * 2, 6), {0, random.randrange(3)}))
    for names, order, lost in rounds:
        story = f"{names} in the order {order}, without the responses {lost}"
        browser = await _browser_with(site, before)
        await browser.overlap(names, order, lost)
        after = await browser.get([["set", "csrf", "new"]])  # The next page has a form.
        if (last := _user_in(after)) is not None:
            assert all(after.get(name, last) == last for name in RIGHTS), story
            assert LOGINS.keys() & names or not LOGOUTS.keys() & names, story
        assert (await browser.get(VIEWS["login"])).get("csrf") == "new", story
        assert _user_in(await browser.get([])) == "bob", story


async def check_repeated_logins(site: Site) -> None:
    """Send a login twice at once. Each waits before or after its first step. One may be lost."""
    for (name, steps), is_logged_in in product(LOGINS.items(), [False, True]):
        user, places = _user_in(Request(name).own), (0, 1)
        for *pauses, first, is_lost in product(places, places, [0, 1], [False, True]):
            browser = await _browser_with(site, VISITOR)
            if is_logged_in:
                await browser.get(steps)
            views = [[*steps[:place], ["pause"], *steps[place:]] for place in pauses]
            ends = [(await site.begin(browser.cookie, view))[1] for view in views]
            answers = [await ends[first](), await ends[1 - first]()]
            for answer in answers[is_lost:]:
                browser.receive(answer)
            story = f"{views}, {is_logged_in=}, {first=}, {is_lost=}"
            assert [answer.status for answer in answers] == [200, 200], story
            assert _user_in(await browser.get([])) == user, story


async def check_double_click_of_visitor(site: Site) -> None:
    """A visitor asks twice for a new ID, gets only the second response, and keeps the cart."""
    for fields, order in product([{}, {"pending": "ann"}], [[0, 1], [1, 0]]):
        browser = Browser(site)
        await browser.get(VIEWS["add to cart"])
        changes = [["set", *field] for field in fields.items()]
        _, repeated = await site.begin(browser.cookie, [["renew"], *changes])
        _, lost = await site.begin(browser.cookie, [["renew"], ["pause"], *changes])
        answers = {number: await [lost, repeated][number]() for number in order}
        browser.receive(answers[1])
        assert await browser.get([]) == {"cart": ["pen"], **fields}, order


async def check_slow_new_id_of_visitor(site: Site) -> None:
    """A slow request that only replaces the ID undoes nothing that has happened meanwhile."""
    login = ["set", "user", "bob"]
    for requests, expected in [
        ([[["renew"], login]], {"token": 1, "user": "bob"}),
        ([[login, ["renew"]]], {"token": 1, "user": "bob"}),
        ([[["renew"]], [["renew"], login]], {"token": 1, "user": "bob"}),
        ([[["renew"]], [login]], {"token": 1, "user": "bob"}),
        ([[["end"]]], {}),
        ([[["renew"], ["end"]]], {}),
        ([[["renew"]], [["end"]]], {}),
        ([[["pop", "token"], ["set", "bye", 1], ["renew"]]], {"bye": 1}),
        ([[["renew"]], [["set", "token", 2]]], {"token": 2}),
    ]:
        browser = Browser(site)
        await browser.get([["set", "token", 1]])
        _, renew = await site.begin(browser.cookie, [["renew"]])
        for steps in requests:
            await browser.get(steps)
        browser.receive(await renew())
        assert await browser.get([]) == expected, requests


async def check_old_id_of_visitor(site: Site) -> None:
    """Another browser with the old ID of a visitor neither sees nor ends the new session."""
    for steps, is_slow in product([[["renew"]], [["renew"], ["set", "x", 1]], [["end"]]], [0, 1]):
        browser, other = Browser(site), Browser(site)
        await browser.get([["set", "token", 1]])
        other.cookie = browser.cookie
        _, slow = await site.begin(other.cookie, steps if is_slow else [])
        await browser.get([["renew"]])
        await browser.get([["set", "address", "secret"]])
        other.receive(await slow())
        if not is_slow:
            await other.get(steps)
        assert "address" not in await other.get([]), (steps, is_slow)
        assert await browser.get([]) == {"token": 1, "address": "secret"}, (steps, is_slow)


def _faults(site: Site, before: Fields, requests: list[Request], after: Fields) -> Iterator[str]:
    user = after.get("user")
    if user not in _allowed_users(before, requests):
        yield "wrong user"
    if user is not None and any(after.get(name, user) != user for name in RIGHTS):
        yield "right of another user"
    expected = _expected_fields(site, before, requests)
    if any(after.get(name, ...) != value for name, value in expected.items()):
        yield "lost change"
    # Django answers 400 if the key of a session has ended.
    steps = [step for one in requests for step in VIEWS[one.name]]
    statuses = {200, 400} if any([call] in steps for call in ("renew", "clear", "end")) else {200}
    if any(one.answer.status not in statuses for one in requests):
        yield "error"
    for one in requests:
        is_new_visitor = not one.seen and one.name in ORDINARY
        if is_new_visitor and bool(one.answer.set_cookie) != bool(one.changes):
            yield "wrong answer to an ended cookie"
    last = requests[-1]
    if not last.seen and last.own and after != _flat(last.own):
        yield "lost change of a new visitor"
    first, second, *others = requests
    is_overtaken = second.missed and first.changes.keys() & {"user", "verified"}
    if is_overtaken and second.name in ORDINARY and second.changes and not others:
        if second.answer.set_cookie and not site.repeats_cookie:
            yield "cookie of an overtaken request"
        if after != _flat(first.own):
            yield "change of an overtaken request"


def _expected_fields(site: Site, before: Fields, requests: list[Request]) -> Fields:
    """All changes apply in order, unless a user leaves or a login comes first. Removals win."""
    *earlier, last = requests
    leaves = last.name in LOGINS and "user" in before
    clears = any(step in (["clear"], ["end"]) for step in VIEWS[last.name])
    copies = site.renews_by_copy and ["renew"] in VIEWS[last.name]
    if leaves or clears or copies or any(one.name not in ORDINARY for one in earlier):
        return {}
    expected = dict(before)
    for request in requests:
        for name, value in request.changes.items():
            is_removed = name in _flat(request.seen) and expected[name] is ...
            expected[name] = ... if is_removed else value
    if expected.get("user") is ...:
        return {name: value for name, value in expected.items() if not name.startswith("user.")}
    return expected


def _allowed_users(before: Fields, requests: list[Request]) -> set[str | None]:
    users = {before.get("user")}
    for request in requests:
        seen, own = _user_in(request.seen), _user_in(request.own)
        is_new_session = not request.seen or ["clear"] in VIEWS[request.name]
        if is_new_session and own is None and (request.own or ["renew"] in VIEWS[request.name]):
            users |= {None}  # It stores something, so its cookie replaces that of a login.
        if request.name in LOGINS and own == seen:
            continue  # It has changed no user, so it is an ordinary request.
        if request.name in LOGINS:
            users = {own}
        elif request.name in LOGOUTS and seen is not None:
            users = {None} | (users - {seen})  # A later login under a new ID may stay.
        elif request.name in LOGOUTS and before.get("user") in users:
            users |= {None}  # Its cookie is outdated, but may belong to the same login.
    return users
