"""`Backend`: the results of tasks, groups and chords."""

import _thread
import logging
import math
import time
from collections import UserList
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from contextvars import ContextVar
from typing import Any, Final

from celery import maybe_signature, states
from celery.backends.base import BaseBackend
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import GroupResult, ResultSet, allow_join_result, result_from_tuple
from kombu.utils.compat import detect_environment
from kombu.utils.encoding import ensure_bytes
from vine import barrier

from kvorum import limits
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.celery.chords import Chord
from kvorum.integrations.celery.results import NewResult, state_of
from kvorum.integrations.celery.settings import SCHEME, Settings, call_timeout, for_worker
from kvorum.integrations.celery.waiting import Updates
from kvorum.patterns.sync import batch_get

type Meta = dict[str, Any]
"""The state of a task, its result, and further details, as Celery defines them."""

_logger: Final = logging.getLogger("kvorum.integrations.celery")

_SHORT_SECONDS: Final = 1.0
_WATCHED_EARLIER: Final = 100
"""How many earlier tasks a caller watches, to learn of a failure at once. The failure of another
one in a large header is raised when the chord has ended."""

_watched: Final[ContextVar[Mapping[str, Meta] | None]] = ContextVar("watched", default=None)
"""While a caller waits, Celery asks for the states of all earlier tasks of a chain, again and
again. The watches of the caller have these states, so the store is not asked."""


class Backend(BaseBackend):  # type: ignore[misc]  # Celery has no types
    """A result backend for Celery: `result_backend = "kvorum://h1,h2,h3"`.

    `result_backend_transport_options` may contain `prefix` and the options for the store, which
    `Transport` describes. Results expire after Celery's `result_expires`. An encoded result can
    have up to `limits.MAX_VALUE_BYTES`.

    `get` waits with a watch, also through an outage. Other calls raise an error of
    `kvorum.integrations.STORE_IS_AWAY` in an outage. In a worker, they wait for up to an hour.
    Under gevent, the callbacks of a task's `then` run in the background. All others run when the
    program reads the result.
    """

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True
    is_async = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        setting = "result_backend_transport_options"
        self._settings = Settings.of(url, app.conf.get(setting) or {}, setting)
        self._in_background: set[int] = set()
        """The `id` of each result for which `_call_back` waits."""

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return self.url or SCHEME

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, STORE_IS_AWAY)

    # Results

    def mark_as_failure(self, *arguments: Any, **options: Any) -> None:
        """The main process of a worker calls this too, for example after a time limit.

        An error would lose the state, and restart the consumer, which returns its running tasks.
        """
        with for_worker(options.get("request") is not None):
            super().mark_as_failure(*arguments, **options)

    def mark_as_revoked(self, *arguments: Any, **options: Any) -> None:
        with for_worker(options.get("request") is not None):
            super().mark_as_revoked(*arguments, **options)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        self._new_result(task_id, result, state, traceback, request).write(self._settings.store)
        return result

    def _new_result(
        self, task_id: str, result: Any, state: str, traceback: str | None, request: Any
    ) -> NewResult:
        meta = self._get_result_meta(result, state, traceback, request)
        data = ensure_bytes(self.encode({**meta, "task_id": str(task_id)}))
        ttl = self._ttl("failure" if state == states.FAILURE else None)
        return NewResult(self._key(task_id), data, state, ttl)

    def _get_task_meta_for(self, task_id: str) -> Meta:
        if (watched := _watched.get()) and (meta := watched.get(task_id)):
            return dict(meta)
        data = self._get(self._key(task_id))
        return _pending() if data is None else self.decode_result(data)

    def task_result_exists(self, task_id: str) -> bool:
        return self._settings.store.exists(self._key(task_id), timeout=call_timeout())

    def _forget(self, task_id: str) -> None:
        self._settings.store.delete(self._key(task_id), timeout=call_timeout())

    def _save_group(self, group_id: str, result: Any) -> Any:
        key, data = self._key(group_id, "group"), ensure_bytes(self.encode(result.as_tuple()))
        self._settings.store.put(key, data, ttl=self._ttl(), type="bytes", timeout=call_timeout())
        return result

    def _restore_group(self, group_id: str) -> Meta | None:
        data = self._get(self._key(group_id, "group"))
        return None if data is None else {"result": result_from_tuple(self.decode(data), self.app)}

    def _delete_group(self, group_id: str) -> None:
        self._settings.store.delete(self._key(group_id, "group"), timeout=call_timeout())

    def _key(self, id: str, kind: str = "result") -> str:
        if not id:
            raise ValueError(f"the ID of a task or a group must not be empty, but is {id!r}")
        return self._settings.key(kind, str(id))

    def _get(self, key: str) -> bytes | None:
        data: bytes | None = self._settings.store.get_value(
            key, type="bytes", timeout=call_timeout()
        )
        return data

    def _ttl(self, kind: str | None = None) -> float | None:
        """Return `result_KIND_expires`, or else `result_expires`. None and 0 mean never."""
        own = self.app.conf.get(f"result_{kind}_expires") if kind else None
        return (self.expires if own is None else self.prepare_expires(own)) or None

    # Waiting

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        earlier = list(_ids_before(result)) if propagate else []
        for _, meta in self._wait([result.id], earlier, **options):
            _complete(result, meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def add_pending_result(self, result: Any, weak: bool = False) -> Any:
        """`then` calls this before it adds its callback. The new greenlet begins afterwards."""
        if not weak and detect_environment() != "default":
            _thread.start_new_thread(self._call_back, (result,))
        return result

    def _call_back(self, result: Any) -> None:
        if id(result) in self._in_background:  # Each `get` calls `add_pending_result` too.
            return
        # Each group adds a barrier to its members. It needs no watches until somebody reads it.
        if any(one and not isinstance(one, barrier) for one in result.on_ready.listeners):
            self._in_background.add(id(result))
            try:
                self.wait_for_pending(result, propagate=False)
            finally:
                self._in_background.remove(id(result))

    def wait_for(self, task_id: str, **options: Any) -> Meta:
        return dict(self._wait([task_id], **options))[task_id]

    def iter_native(self, result: Any, **options: Any) -> Iterator[tuple[str, Any]]:
        tasks: dict[str, list[Any]] = {}
        for member in result.results:
            if isinstance(member, ResultSet):
                yield member.id, member.results
            elif meta := member._cache:  # noqa: SLF001 - each backend of Celery does this
                yield member.id, meta
            else:
                tasks.setdefault(member.id, []).append(member)
        for task, meta in self._wait(list(tasks), **options):
            for member in tasks[task]:
                _complete(member, dict(meta))
            yield task, meta

    def get_many(
        self, task_ids: Iterable[str], max_iterations: int | None = None, **options: Any
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the results when they are ready. With `max_iterations`, this does not wait."""
        if not max_iterations:
            yield from self._wait(list(task_ids), **options)
            return
        ids = {self._key(task): task for task in task_ids}
        for key, entry in batch_get(self._settings.store, list(ids), type="bytes").found.items():
            if state_of(entry) in options.get("READY_STATES", states.READY_STATES):
                yield ids[key], self.decode_result(entry.value)

    def _wait(
        self,
        ids: Sequence[str],
        earlier: Sequence[str] = (),
        *,
        timeout: float | None = None,
        interval: float | None = 0.5,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each result when it is ready. `on_interval` raises errors of `earlier` tasks."""
        self._ensure_not_eager()
        end = math.inf if timeout is None else time.monotonic() + timeout
        pause = interval or 0.5
        next_call = time.monotonic() + pause
        pending = set(ids)
        by_key = {self._key(task): task for task in (*ids, *earlier[:_WATCHED_EARLIER])}
        known = {task: _pending() for task in earlier}
        with closing(Updates(self._settings.store, list(by_key))) as updates:
            while pending:
                for entry in updates.next(min(end, next_call) - time.monotonic()):
                    task, meta = by_key[entry.key], self.decode_result(entry.value)
                    has_failed = meta["status"] in states.PROPAGATE_STATES
                    if task not in pending:
                        known[task] = meta
                        next_call = 0 if has_failed else next_call
                        continue
                    if on_message is not None:
                        on_message(meta)
                    if has_failed and earlier and on_interval is not None:
                        on_interval()  # The error of an earlier task is the cause of this one.
                    if meta["status"] in states.READY_STATES:
                        pending.remove(task)
                        yield task, meta
                if pending and time.monotonic() >= next_call:
                    next_call = time.monotonic() + pause
                    if on_interval is not None:
                        with _watched.set(known):
                            on_interval()
                if pending and time.monotonic() >= end:
                    # A short timeout can end before the first answer of the store.
                    if timeout is not None and timeout < _SHORT_SECONDS:
                        for task, meta in self.get_many(list(pending), max_iterations=1):
                            pending.remove(task)
                            yield task, meta
                    if pending:
                        raise ResultTimeout("The operation timed out.")

    # Chords

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        group_id, results = header_result_args
        header = None
        # A UserList stands for a generator, whose tasks are sent while it is being read.
        if not isinstance(results, UserList) and any(isinstance(r, GroupResult) for r in results):
            header = ensure_bytes(self.encode(self.app.GroupResult(group_id, results).as_tuple()))
        self._chord(group_id).begin(header)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._chord(group_id).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._chord(chord_id).add_task()

    def mark_as_done(
        self,
        task_id: str,
        result: Any,
        request: Any = None,
        store_result: bool = True,
        state: str = states.SUCCESS,
    ) -> None:
        """One write stores the result of a task in a chord, and counts the task."""
        is_plain = type(self) is Backend  # A subclass expects the usual calls of its methods.
        if not (is_plain and store_result and _is_in_chord(request)) or request.ignore_result:
            super().mark_as_done(task_id, result, request, store_result, state)
            return
        new = self._new_result(task_id, self.encode_result(result, state), state, None, request)
        if len(new.data) <= limits.MIB:
            self._count(request, state, result, new)
        else:  # Two copies could be too large for a transaction.
            new.write(self._settings.store)
            self._count(request, state, result)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.id and request.group:
            self._count(request, state, result)

    def _count(self, request: Any, state: str, result: Any, new: NewResult | None = None) -> None:
        """Add a finished task to its chord. The last one sends the body."""
        chord = self._chord(request.group)
        part = [request.group_index, request.id, state, self.encode_result(result, state)]
        parts = chord.finish_task(
            str(request.id),
            ensure_bytes(self.encode(part)),
            new,
            is_repeated=bool((request.delivery_info or {}).get("redelivered")),
        )
        if parts is None:
            return
        body = maybe_signature(request.chord, app=self.app)
        try:
            body.delay(self._join(chord.header(), parts))
        except Exception as error:
            _logger.exception("the chord %s has failed", request.group)
            self.chord_error_from_stack(body, _chord_error(error))
        chord.end()

    def _chord(self, group_id: str) -> Chord:
        return Chord(self._settings, str(group_id), self._ttl("chord"))

    def _join(self, header: bytes | None, parts: Sequence[bytes]) -> list[Any]:
        """Return the argument of the body, or raise the first error of the header."""
        values: list[Any] = []
        decoded = [self.decode(part) for part in parts]
        decoded.sort(key=lambda part: math.inf if part[0] is None else part[0])
        for _, task, state, value in decoded:
            is_error = state in states.EXCEPTION_STATES
            values.append(self.exception_to_python(value) if is_error else value)
            if state in states.PROPAGATE_STATES:
                raise ChordError(f"Dependency {task} raised {values[-1]!r}") from values[-1]
        if header is not None:
            with allow_join_result():
                nested = result_from_tuple(self.decode(header), self.app)
                values = nested.get(timeout=self.app.conf.result_chord_join_timeout)
        return values


def _pending() -> Meta:
    return {"status": states.PENDING, "result": None}


def _complete(result: Any, meta: Meta) -> None:
    """Run the callbacks once. Celery would start one again that still runs in another greenlet."""
    if not result._cache:  # noqa: SLF001 - each backend of Celery does this
        result._maybe_set_cache(meta)  # noqa: SLF001 - as above


def _is_in_chord(request: Any) -> bool:
    return bool(request and request.chord and request.id and request.group)


def _ids_before(result: Any) -> Iterator[str]:
    """Yield the IDs of the tasks that come before a result in its chain."""
    while (result := result.parent) is not None:
        members = [result]
        while members:
            if isinstance(member := members.pop(), ResultSet):
                members += member.results
            else:
                yield member.id


def _chord_error(error: Exception) -> ChordError:
    if isinstance(error, ChordError):
        return error
    wrapped = ChordError(f"Callback error: {error!r}")
    wrapped.__cause__ = error
    return wrapped
