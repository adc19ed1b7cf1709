"""The rules that decide whether a near cache may return a copy. Times are in seconds here."""

from datetime import UTC, datetime

import pytest

from kvorum import Entry
from kvorum.patterns.near_cache.copies import Copies

SECOND = 10**9


def entry(size: int = 1) -> Entry[bytes]:
    return Entry("k", bytes(size), 1, 1, 1, datetime.fromtimestamp(0, UTC))


def has(copies: Copies, now: float, key: str = "k") -> bool:
    return copies.find(key, int(now * SECOND)) is not None


@pytest.fixture
def copies() -> Copies:
    copies = Copies(max_staleness_ns=SECOND, max_bytes=10_000)
    copies.begin_watch(5)
    return copies


def test_only_a_confirmation_that_the_watch_has_reached_extends_a_copy(copies: Copies) -> None:
    copies.fill(copies.begin("k", 0), entry(), 5, None)
    copies.confirm(2 * SECOND, 7, ())
    copies.watched(6)
    assert (has(copies, 0.99), has(copies, 1)) == (True, False)
    copies.watched(7)
    assert (has(copies, 2.99), has(copies, 3)) == (True, False)


@pytest.mark.parametrize(("changed_at", "is_kept"), [(6, True), (7, False)])
def test_an_answer_is_not_kept_if_a_newer_change_has_overtaken_it(
    copies: Copies, changed_at: int, is_kept: bool
) -> None:
    copy = copies.begin("k", 0)
    copies.changed("k", changed_at)
    assert not has(copies, 0)
    copies.fill(copy, None, 6, None)
    assert has(copies, 0) is is_kept


@pytest.mark.parametrize("touched", [["k"], None])
def test_a_touch_removes_a_copy_whose_read_is_not_answered(
    copies: Copies, touched: list[str] | None
) -> None:
    copy = copies.begin("k", 0)
    copies.confirm(0, 5, touched)
    copies.fill(copy, entry(), 5, None)
    assert (has(copies, 0), copies.size) == (False, 0)


def test_a_copy_ends_before_its_ttl_although_it_is_confirmed(copies: Copies) -> None:
    copies.fill(copies.begin("k", 0), entry(), 5, 10 * SECOND)
    copies.confirm(9 * SECOND, 5, ())
    assert (has(copies, 8.9), has(copies, 9)) == (True, False)


def test_memory_is_bounded_and_used_copies_stay(copies: Copies) -> None:
    copies.fill(copies.begin("k", 0), entry(), 5, None)
    for number in range(100):
        assert has(copies, 0)
        copies.fill(copies.begin(str(number), 0), entry(1000) if number % 2 else None, 5, None)
        assert copies.size <= 10_000
    count = len(copies)
    copies.fill(copies.begin("large", 0), entry(10_000), 5, None)
    assert not has(copies, 0, "large")
    assert len(copies) >= count - 1 > 5
