"""The data of the shop and its operations, without HTTP. All keys of the store:

    user:ID                 name, e-mail address, password hash; the address is a unique index
    session:...             sessions
    book:ID                 title, author, price
    counter:stock:ID        copies in stock; never below 0
    counter:views:ID        how often the page of the book was viewed
    order:USER:ORDER        a bought book; one for each order form, even if it is sent twice
    queue:orders:...        the orders that have to be packed
    queue:reports:...       the job that counts the bestsellers
    shop:bestsellers        the ids of the bestsellers
    cache:pages:...         the list of books
    expiring:invitation:ID  the name of the member who invites; expires after two days
    flag:picks              for whom the pick of the day is visible
    shop:owner              the id of the first user

The patterns add keys of their own, such as those of rate limits.
"""

import asyncio
import re
import secrets
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from types import TracebackType
from typing import Any, Self

from examples.shop.passwords import hash_password, is_password
from examples.shop.work import BESTSELLERS, Work
from kvorum import KV, Conflict, Entry, InvalidArgument, OutOfBounds, keys
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Expiring,
    FeatureFlags,
    Paginator,
    RateDecisions,
    RateLimiter,
    SessionStore,
    Unique,
    batch_put,
)

LIFETIME = timedelta(days=7)
"""The maximum age of a session."""

MAX_NUMBER = 1_000_000
"""Prices and stocks must be lower. Higher numbers are typing errors."""

PICKS = "Shows the pick of the day on the first page."

FIRST_BOOKS = """\
The Left Hand of Darkness; Ursula K. Le Guin; 9.90; 12
A Wizard of Earthsea; Ursula K. Le Guin; 8.50; 7
Invisible Cities; Italo Calvino; 11.00; 5
The Master and Margarita; Mikhail Bulgakov; 12.40; 3
Kindred; Octavia E. Butler; 10.20; 9
The Tale of Genji; Murasaki Shikibu; 24.00; 1
"""


class SoldOut(Exception):
    """The book is not in stock."""


@dataclass(frozen=True)
class BookPage:
    """The data of the page of a book."""

    book: Mapping[str, Any]
    left: int
    views: int


class Shop:
    """The shop on a store. Open it with `async with`. Several processes can share a store."""

    def __init__(self, kv: KV) -> None:
        self.kv = kv
        self.users = Collection(kv, "user", indexes={"email": Unique("email", type=str)})
        self.members = Paginator(kv, keys.prefix("user"), page_size=10)
        self.sessions = SessionStore(kv, ttl=timedelta(hours=2), lifetime=LIFETIME)
        self.pages = Cache(kv, "pages", ttl=300)
        self.invitations = Expiring(kv, "invitation", ttl=timedelta(days=2))
        self.flags = FeatureFlags(kv)
        self.requests = RateLimiter(kv, "requests", limit=300, window=60, algorithm="gcra")
        self.work = Work(kv)
        self._attempts = RateLimiter(kv, "attempts", limit=5, window=300)
        self._attempts_of_address = RateLimiter(kv, "attempts-of-address", limit=50, window=300)
        self._open = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with self._open:
            await self._open.enter_async_context(self.pages)
            await self._open.enter_async_context(self.flags)
            await self._add_first_books()
            with suppress(Conflict):  # the flag exists
                await self.flags.set("picks", description=PICKS, revision=0)
            self._open = self._open.pop_all()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._open.aclose()

    # Users.

    async def sign_up(self, name: str, email: str, password: str, invitation: str = "") -> str:
        """Create a user. Return the id. Raise `UniqueViolation` if the e-mail address is already
        used."""
        inviter = await self.invitations.get(invitation) if invitation else None
        user = secrets.token_urlsafe(9)
        record = {
            "name": name,
            "email": _normalized(email),
            "password": await hash_password(password),
            "invited_by": inviter.value if inviter else None,
        }
        await self.users.create(user, record)
        with suppress(Conflict):  # the shop already has an owner
            await self.kv.put("shop:owner", user, exists=False)
        return user

    async def check_attempt(self, email: str, address: str) -> RateDecisions:
        """Count an attempt to log in or to sign up.

        The limit is lower for an e-mail address together with a network address than for the
        network address.
        """
        who = f"{_normalized(email)} {address}"
        return await RateLimiter.check_all(
            [(self._attempts, who, 1), (self._attempts_of_address, address, 1)]
        )

    async def log_in(self, email: str, password: str) -> Entry[Any] | None:
        """The user with this e-mail address and password. None if there is none."""
        user = await self.users.get_by("email", _normalized(email))
        stored = None if user is None else user.value["password"]
        return user if await is_password(password, stored) else None

    async def is_owner(self, user: str) -> bool:
        owner = await self.kv.get("shop:owner")
        return owner is not None and owner.value == user

    async def invite(self, name: str) -> str:
        """Return a code for an invitation by this member. It is valid for two days."""
        code = secrets.token_urlsafe(9)
        await self.invitations.put(code, name)
        return code

    # Books.

    async def books(self) -> dict[str, Any]:
        """All books by id. They are cached until a book changes."""

        async def read() -> dict[str, Any]:
            shelf = keys.prefix("book")
            return {
                entry.key.removeprefix(shelf): entry.value async for entry in self.kv.scan(shelf)
            }

        found: dict[str, Any] = await self.pages.get_or_compute("books", read, tags=["books"])
        return found

    async def view_book(self, book: str) -> BookPage | None:
        """The data of the page of a book. Counts a view. None if the book does not exist."""
        found = (await self.books()).get(book)
        if found is None:
            return None
        left, views = await asyncio.gather(
            self._stock(book).get(), Counter(self.kv, "views", of=book).add()
        )
        return BookPage(found, left, views)

    async def buy(self, user: str, book: str, order: str) -> None:
        """Create an order that has to be packed, and reduce the stock. `SoldOut` if it is empty.

        `order` identifies the order form. If the form is sent twice, it creates only one order.
        """
        key = keys.build("order", keys.escape(user), keys.escape(order))
        buying = self.kv.atomic().check(key, exists=False).put(key, {"book": book})
        self._stock(book).add_to(buying, -1, min=0)
        self.work.orders.put_to(buying, key)
        try:
            await buying.commit()
        except OutOfBounds:
            raise SoldOut(book) from None
        except Conflict:
            pass  # the form was sent before

    async def orders(self, user: str) -> list[dict[str, Any]]:
        """Up to 100 orders of a user: the id of the book, and whether it is packed."""
        page = await self.kv.list(keys.prefix("order", keys.escape(user)), limit=100)
        return [entry.value for entry in page]

    async def bestsellers(self) -> list[str]:
        """The ids of the bestsellers."""
        entry = await self.kv.get(BESTSELLERS)
        return [] if entry is None else entry.value

    async def import_books(self, text: str) -> int:
        """Import all lines (title; author; price; stock) or none. Return the number of books."""
        items = self._items(text)
        await batch_put(self.kv, items, atomic=True)
        await self.pages.invalidate("books")
        return len(items) // 2

    async def show_picks_to(self, percentage: int) -> None:
        """Show the pick of the day to a percentage of the users."""
        await self.flags.set("picks", percentage=percentage, description=PICKS)

    def sees_picks(self, user: str | None) -> bool:
        """Whether the user sees the pick of the day. Every page calls it, without a round trip."""
        return self.flags.is_enabled("picks", {"user_id": user}, default=False)

    async def _add_first_books(self) -> None:
        first = self.kv.atomic().check_range(keys.prefix("book"), exists=False)
        for key, value in self._items(FIRST_BOOKS).items():
            first.put(key, value)
        with suppress(
            Conflict
        ):  # the shop has books, which another process may have added just now
            await first.commit()

    def _items(self, text: str) -> dict[str, Any]:
        items: dict[str, Any] = {}
        for number, line in enumerate(text.strip().splitlines(), 1):
            try:
                book, left = _read_book(line)
            except ArithmeticError, ValueError:
                raise InvalidArgument(
                    f"line {number} is not: title; author; price; stock, with numbers from 0"
                ) from None
            slug = re.sub(r"\W+", "-", book["title"].lower()).strip("-")
            items[keys.build("book", keys.escape(slug))] = book
            items[self._stock(slug).key] = left
        return items

    def _stock(self, book: str) -> Counter:
        return Counter(self.kv, "stock", of=book)


def _read_book(line: str) -> tuple[dict[str, str], int]:
    """A book and its stock. Raise `ValueError` or `ArithmeticError` if the line is invalid."""
    title, author, price, left = (field.strip() for field in line.split(";"))
    if not re.search(r"\w", title):
        raise ValueError("a title has a letter or a digit")
    if not (0 <= Decimal(price) < MAX_NUMBER and 0 <= int(left) < MAX_NUMBER):
        raise ValueError("prices and stocks are from 0")
    return {"title": title, "author": author, "price": f"{Decimal(price):.2f}"}, int(left)


def _normalized(email: str) -> str:
    return email.strip().lower()
