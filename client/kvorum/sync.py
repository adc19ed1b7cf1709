"""`SyncKV`, the store for threads: the methods of `KV` without `await`.

A method encodes its arguments and decodes its result in the calling thread. Some backends also
execute the call there. Otherwise, one event loop in a thread of its own executes the calls of all
threads, which therefore share one connection and its batches.
"""

from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, NoReturn, Self, overload

from kvorum._base.platform.greenlets import Mutex, caller_id
from kvorum._base.threads.caller import run_for, start_in_caller
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._base.threads.together import Together
from kvorum._base.threads.transaction_guard import outside_transaction
from kvorum._blocking.generated.kv import BlockingKV
from kvorum._blocking.key_lease import SyncKeyLease
from kvorum._calls.habits import no_set
from kvorum.codecs import Key
from kvorum.durations import Duration
from kvorum.errors import Closed, InvalidArgument
from kvorum.kv import KV


class SyncKV(BlockingKV):
    """A store for threads. `kvorum.open_sync` creates it. Any thread may use it.

    So may the greenlets of gevent, and processes that were forked after it was opened.

    Its methods do the same as those of `KV`, and raise the same errors.
    """

    def __init__(self, kv: KV, thread: LoopThread) -> None:
        kv._backend.connection.serve_threads(thread)  # noqa: SLF001 - the store now owns `kv`
        super().__init__(kv, thread.call, thread.run_here)
        self._thread = thread
        self._closing = Mutex()
        self._closed = False

    if not TYPE_CHECKING:
        set = property(no_set)

    @classmethod
    def open(cls, opening: Awaitable[KV]) -> Self:
        """Open a store in an event loop of its own."""

        async def open_there() -> KV:
            return await opening

        thread = LoopThread()
        try:
            return cls(thread.call(open_there()), thread)
        except BaseException:
            thread.stop()
            raise

    @staticmethod
    def _sharing(kv: KV) -> SyncKV:
        """See `toolkit.sync_store`."""
        connection, thread = kv._backend.connection.for_threads()  # noqa: SLF001 - the same store
        return _Derived(kv._derive(kv._backend.through(connection)), thread)  # noqa: SLF001 - as above

    def lease(self, ttl: Duration, *, cancel: bool = True) -> SyncKeyLease:
        """Return a lease for one `with`, which renews it. Its keys end with the block.

            with kv.lease(ttl=10) as lease:
                kv.put("service:api:1", "10.0.0.1:80", lease=lease)
                serve()

        If the process dies or cannot reach the store, the keys are deleted after `ttl`. If the
        lease was lost, the block raises `LeaseLost` at its end, unless `cancel` is false.
        """
        return SyncKeyLease(self._inner.lease(ttl, cancel=cancel), self)

    def namespace(self, name: str) -> SyncKV:
        """Return a store for another namespace, as `KV.namespace` does. It shares the thread."""
        return _Derived(self._inner.namespace(name), self._thread)

    def partition(self, key: Key) -> SyncKV:
        """Return a store for the partition that has the key, as `KV.partition` does."""
        return _Derived(self._inner.partition(key), self._thread)

    def partitions(self, *, timeout: float | None = None) -> Sequence[SyncKV]:
        """Return a store for each partition, as `KV.partitions` does."""
        stores = self._run_here(self._inner.partitions(timeout=timeout))
        return [self if kv is self._inner else _Derived(kv, self._thread) for kv in stores]

    @overload
    def together[T1, T2](self, f1: Callable[[], T1], f2: Callable[[], T2], /) -> tuple[T1, T2]: ...

    @overload
    def together[T1, T2, T3](
        self, f1: Callable[[], T1], f2: Callable[[], T2], f3: Callable[[], T3], /
    ) -> tuple[T1, T2, T3]: ...

    @overload
    def together[T1, T2, T3, T4](
        self,
        f1: Callable[[], T1],
        f2: Callable[[], T2],
        f3: Callable[[], T3],
        f4: Callable[[], T4],
        /,
    ) -> tuple[T1, T2, T3, T4]: ...

    @overload
    def together[T1, T2, T3, T4, T5](
        self,
        f1: Callable[[], T1],
        f2: Callable[[], T2],
        f3: Callable[[], T3],
        f4: Callable[[], T4],
        f5: Callable[[], T5],
        /,
    ) -> tuple[T1, T2, T3, T4, T5]: ...

    @overload
    def together[T1, T2, T3, T4, T5, T6](
        self,
        f1: Callable[[], T1],
        f2: Callable[[], T2],
        f3: Callable[[], T3],
        f4: Callable[[], T4],
        f5: Callable[[], T5],
        f6: Callable[[], T6],
        /,
    ) -> tuple[T1, T2, T3, T4, T5, T6]: ...

    @overload
    def together[T](self, *functions: Callable[[], T]) -> tuple[T, ...]: ...

    def together(self, *functions: Callable[[], Any]) -> tuple[Any, ...]:
        """Make independent calls at once, and return their results in the order of the functions.

            decision, page, count = kv.together(
                lambda: limiter.check(user), lambda: pages.get("home"), views.add
            )

        Each function makes one call of this store, of its namespaces or of their patterns. Up to 32
        calls are sent at once, so that they share a round trip. They are not atomic and have no
        order. Each call has its usual guarantee and timeout.

        All functions run to their end, also if some of them fail. The error of the first function
        that has failed is then raised, with the other errors as its notes. A function can also
        catch its own error. `KeyboardInterrupt` cancels all calls, and writes may still be applied.

        The functions run in the calling thread. The next function begins while the previous one
        waits for its call, and so within the open `with` blocks of the earlier ones. Therefore:

        - A function must not hold a `threading.Lock` or a database transaction during its call. An
          `RLock` does not keep the functions apart.
        - The functions share the values of a `threading.local`. If one of them selects a tenant in
          this way, all of them must select theirs. Prefer a `ContextVar`, of which each function
          has its own copy.
        - Load lazy objects that call the store before this call, or two functions can load them at
          once. In Django, read `request.user.pk`, which also loads the session.

        The event loop of the store reads the arguments of a call and runs the codecs, and Django
        refuses database queries there. Pass `list(queryset)` instead of a lazy `QuerySet`. Django's
        own `cache` accepts both.

        A function argument, such as that of `Cache.get_or_compute`, runs in the calling thread, so
        it can use Django's database connection. No later function is running at that time.

        These calls work as usual, but have their own round trips:

        - all calls of a function after its first one, or after it has loaded Django's session;
        - the misses of a cache, also of a near cache, and other calls with a function argument;
        - calls that read an iterator, so pass a list to `get_many` and `batch_get`;
        - acquiring a lock;
        - the calls of a store that was opened separately. With the settings of docs/django.md,
          Django's `cache` uses the same store as `get_store`.
        """
        for function in functions:
            given: object = function
            if not callable(given) or iscoroutinefunction(given):
                raise InvalidArgument(
                    "together() needs blocking functions without arguments, such as "
                    f"`lambda: kv.get(key)`, not {given.__class__.__name__}"
                )
        return Together(functions, self._thread.call).run()

    def run[T](self, work: Callable[[KV], Awaitable[T]], *, start_here: bool = False) -> T:
        """Run an async function with the underlying `KV`, and return its result.

        The function runs in the event loop of the store, which also executes the calls of all
        threads. It must not block.

        With `start_here`, the function begins in the calling thread, which is faster. There, it may
        await single calls of the `KV` and commits of an `Atomic`, concurrently with other threads.
        Before it uses tasks, watches or anything else of asyncio, it must await
        `toolkit.enter_event_loop`.
        """
        if start_here and self._thread.may_start_here:
            return start_in_caller(work(self._inner), lambda rest: self.run(lambda _: rest))
        return self._thread.call(run_for(caller_id(), partial(work, self._inner)))

    def submit[T](self, work: Callable[[KV], Awaitable[T]]) -> Future[T]:
        """Like `run`, but return a future at once. Cancelling the future cancels the function."""
        with outside_transaction():  # The function runs beside its caller, as a thread does.
            return self._thread.submit(run_for(caller_id(), partial(work, self._inner)))

    def close(self) -> None:
        """Close the store and end its thread. Unfinished calls fail with `Closed`.

        If jobs of a queue are running, the store stays open until the last one has ended. This
        method waits for them for at most two seconds.

        Closing the result of `open_sync` also closes the stores of `namespace` and `partition`.
        Closing one of those ends only its own watches and refuses its further calls.
        """
        with self._closing.held():
            if self._closed:
                return
            if self._thread.is_here:  # Otherwise this process has not used the store.
                self.run(lambda kv: kv.close())
                if not self._inner._is_closed():  # noqa: SLF001 - the jobs need the event loop
                    return
            self._closed = True
        self._thread.stop()  # Without the mutex: this waits for callbacks, which can call `close`.

    def __reduce__(self) -> NoReturn:
        raise TypeError("a store cannot be pickled: open a store in the process that uses it")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return repr(self._inner).replace("KV", "SyncKV", 1)


class _Derived(SyncKV):
    """A store that uses the thread of another one."""

    def close(self) -> None:
        with suppress(Closed):  # the other store was closed before
            self.run(lambda kv: kv.close())
