"""`SyncAttempts`. It is not generated, because the body runs in the thread of the caller."""

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, NoReturn

from kvorum._base.threads.transaction_guard import Body
from kvorum._blocking.generated.transaction import SyncTransaction
from kvorum._blocking.wrapper import Blocking
from kvorum._calls.habits import no_block, no_loop
from kvorum._calls.transaction import Attempts
from kvorum.errors import InvalidArgument


class SyncAttempts(Blocking):
    """`Attempts` for threads, for one `run`. `SyncKV.transaction` creates it."""

    _inner: Attempts

    def run[T](self, work: Callable[[SyncTransaction], T]) -> T:
        """Like `Attempts.run`."""
        inner = self._inner
        loop, open_with, scope = inner._loop, inner._transaction, inner._scope  # noqa: SLF001 - of its twin
        while True:
            attempt = self._run(loop.begin())
            with attempt, Body(scope):
                result = work(SyncTransaction(open_with(attempt), self._run))
                if isinstance(result, Coroutine):
                    result.close()
                    raise InvalidArgument(
                        "a blocking store cannot run an asynchronous body: define it with `def`"
                    )
            if self._run(loop.commit(attempt)):
                return result

    if not TYPE_CHECKING:

        def __iter__(self) -> NoReturn:
            raise no_loop("def", "kv")

        def __enter__(self, *_: object) -> NoReturn:
            raise no_block("def", "kv")

        __exit__ = __enter__
