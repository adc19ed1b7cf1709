"""The function of a blocking update runs in the calling thread."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from kvorum import Closed, Conflict, DeadlineExceeded, SyncKV
from kvorum.patterns.sync import Collection, FeatureFlags, SessionStore


class Number:
    """A number in the record of a pattern."""

    def __init__(self, kv: SyncKV, pattern: str) -> None:
        self._pattern = pattern
        self._flags, self._sessions = FeatureFlags(kv), SessionStore(kv, ttl=600)
        self._token, self._session = self._sessions.create(data={"n": 0})
        self._records = Collection(kv, "record", indexes={})
        self._records.put("a", 0)

    def increment(self, effect: Callable[[], object] = int, timeout: float = 60) -> Any:
        """Call `effect` in the function of an update. Return the new number."""
        results = []

        def following(old: Any) -> Any:
            effect()
            results.append(old + 1)
            return old + 1

        if self._pattern == "collection":
            self._records.update("a", following, timeout=timeout)
        elif self._pattern == "flags":
            self._flags.edit(
                "a",
                lambda old: old.replace(percentage=following(old.percentage)),
                create=True,
                timeout=timeout,
            )
        else:
            self._sessions.update(
                self._token, lambda old: {"n": following(old["n"])}, self._session, timeout=timeout
            )
        return results[-1]


@pytest.fixture(params=["collection", "sessions", "flags"])
def number(request: pytest.FixtureRequest, sync_kv: SyncKV) -> Number:
    return Number(sync_kv, request.param)


def test_each_thread_runs_its_own_function(sync_kv: SyncKV, number: Number) -> None:
    def increment(_: int) -> Any:
        seen = set[tuple[int, bool]]()
        new = number.increment(lambda: seen.add((threading.get_ident(), sync_kv.exists("k"))))
        assert seen == {(threading.get_ident(), False)}
        return new

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(increment, range(8))) == list(range(1, 9))


@pytest.mark.parametrize("error", [TimeoutError(), KeyboardInterrupt()], ids=repr)
def test_an_exception_reaches_the_caller(number: Number, error: BaseException) -> None:
    def fail() -> None:
        raise error

    with pytest.raises(type(error)) as caught:
        number.increment(fail)
    assert caught.value is error
    assert number.increment() == 1


def test_a_function_that_updates_its_own_record_does_not_wait_forever(number: Number) -> None:
    with pytest.raises((Conflict, DeadlineExceeded)):  # The inner call waits for half its timeout.
        number.increment(lambda: number.increment(timeout=1), timeout=0.1)


def test_the_store_can_close_while_a_function_runs(sync_kv: SyncKV, number: Number) -> None:
    """A signal handler can do this at any time."""
    with pytest.raises((Closed, DeadlineExceeded)):
        number.increment(sync_kv.close, timeout=0.1)
