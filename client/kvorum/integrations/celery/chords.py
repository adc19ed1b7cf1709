"""Collects the results of the header of a chord, until its body can run.

    stream PREFIX.chord.ID     the result of each finished task. It expires as a whole
    PREFIX:chord:ID:size       the number of tasks, written before the last one is sent
    PREFIX:chord:ID:added      how many tasks `add_to_chord` has added
    PREFIX:chord:ID:header     the structure of a header that has nested groups
    PREFIX:chord:ID:task:TASK  this task is in the stream
    PREFIX:chord:ID:done       the body was sent, or has failed

A task that runs twice counts once. The task that completes the stream sends the body. If its worker
dies before that, the task sends the body when it runs again.
"""

from contextlib import closing
from itertools import islice
from typing import Final

from kvorum import limits
from kvorum.integrations.celery.results import NewResult
from kvorum.integrations.celery.settings import Settings, call_timeout
from kvorum.patterns.sync import Stream

_DONE_SECONDS: Final = 24 * 3600
"""For how long a chord ignores tasks that run again, if its keys do not expire."""


class Chord:
    """The stored state of one chord. Its keys expire `ttl` seconds after the last change."""

    def __init__(self, settings: Settings, id: str, ttl: float | None) -> None:
        self._store = settings.store
        self._ttl = ttl
        self._parts = Stream(self._store, f"{settings.prefix}.chord.{id}", ttl=ttl, type="bytes")
        self._size, self._added, self._header, self._done = (
            settings.key("chord", id, name) for name in ("size", "added", "header", "done")
        )
        self._tasks = settings.key("chord", id, "task", "")

    def begin(self, header: bytes | None) -> None:
        """Prepare a run. A frozen chord has the same ID in each run."""
        beginning = self._store.atomic().delete(self._done)
        if header is not None:
            beginning.put(self._header, header, ttl=self._ttl, type="bytes")
        beginning.commit(timeout=call_timeout())

    def set_size(self, size: int) -> None:
        self._store.put(self._size, size, ttl=self._ttl, type="json", timeout=call_timeout())

    def add_task(self) -> None:
        self._store.add(self._added, ttl=self._ttl, timeout=call_timeout())

    def finish_task(
        self, task: str, part: bytes, new: NewResult | None, *, is_repeated: bool
    ) -> list[bytes] | None:
        """Store the `part` of a task. If the caller must send the body, return all parts.

        The `new` result of the task is stored too, at the latest together with the part.
        """
        key = self._tasks + task
        adding = self._store.atomic().check(key, exists=False).check(self._done, exists=False)
        adding.get(self._size, type="json").get(self._added, type="json")
        self._parts.append_to(adding, f"{task}\0".encode() + part)
        adding.put(key, None, ttl=self._ttl, type="json")
        if self._ttl is not None:
            for shared in (self._size, self._added, self._header):
                adding.touch(shared, self._ttl)
        if new is not None:
            new.write_to(adding)
        adding.otherwise().get(self._size, type="json").get(self._added, type="json")
        if new is not None:
            adding.get(new.key, type="bytes")
        result = adding.commit(timeout=call_timeout())
        if new is not None and not result.succeeded:  # The task may have reported its progress.
            new.write(self._store, result.results[2])
            return self.finish_task(task, part, None, is_repeated=is_repeated)
        size, added = result.results[:2]
        if size is None:
            return None
        if result.succeeded:
            count = result.results[2]
        elif is_repeated and (info := self._parts.info(timeout=call_timeout())):
            count = info.appended
        else:
            return None
        if count != size.value + (0 if added is None else added.value):
            return None
        parts = [value.partition(b"\0") for value in self._read(count)]
        return [part for _, _, part in parts] if parts[-1][0] == task.encode() else None

    def header(self) -> bytes | None:
        value: bytes | None = self._store.get_value(
            self._header, type="bytes", timeout=call_timeout()
        )
        return value

    def end(self) -> None:
        ending = self._store.atomic().use_headroom()
        ending.put(self._done, None, ttl=self._ttl or _DONE_SECONDS, type="json")
        ending.delete(self._size).delete(self._added).delete(self._header)
        ending.commit(timeout=call_timeout())
        self._parts.delete(timeout=call_timeout())
        most = limits.DEFAULT_PAGE_RECORDS
        while self._store.delete_range(self._tasks, limit=most, timeout=call_timeout()) == most:
            pass

    def _read(self, count: int) -> list[bytes]:
        if count <= limits.MAX_PAGE_RECORDS:
            return [entry.value for entry in self._parts.last(count, timeout=call_timeout())]
        with closing(self._parts.read()) as entries:
            return [entry.value for entry in islice(entries, count)]
