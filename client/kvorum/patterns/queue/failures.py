"""Why an attempt has failed, and the exceptions with which a job decides about its next attempt."""

import logging
import re
import traceback
from dataclasses import dataclass
from typing import Final

from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.patterns.queue.full_store import refusal_in

_MAX_TRACEBACK_BYTES: Final = 2000
"""The maximum size of a stored traceback. The traceback shares the metadata of its job with the
errors of all attempts."""
_MAX_PART_BYTES: Final = 400
"""The maximum size of one frame or message, so that a long message leaves room for the frames."""
_UNDERLINING: Final = re.compile(r"^[ |]*[~^]+\n", re.MULTILINE)
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""All control characters except the tab and the line feed."""


class FinalError(Exception):
    """A job raises this if another attempt would fail too. The job is dead at once."""


class RetryLater(Exception):
    """A job raises this to fail, and to run again `after` this time instead of the backoff.

    `after` is in seconds, or a timedelta. The job is dead if this was its last attempt.
    """

    # The constructor of a subclass may not call this one.
    seconds: float = 0.0
    reason: str = ""

    def __init__(self, after: Duration, reason: str = "") -> None:
        super().__init__(after, reason)
        self.seconds = to_seconds(to_milliseconds("after", after)) if after else 0.0
        self.reason = reason

    def __str__(self) -> str:
        return self.reason or f"after {self.seconds:g} s"


class Postpone(RetryLater):
    """Like `RetryLater`, but the attempt does not count, and its reason is not stored."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed attempt. Unlike many exceptions, it can be passed from a child to its worker."""

    reason: str
    traceback: tuple[str, ...] = ()
    """The frames and messages, as `traceback.format_exception` returns them."""
    is_final: bool = False
    pause_seconds: float | None = None
    """The time until the next attempt. If it is None, the backoff applies."""
    counts: bool = True
    needs_space: bool = False
    """Whether a full store has refused a write."""
    full_namespace: str | None = None
    """The namespace or partition whose quota was the reason."""

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        if isinstance(error, AttemptFailed):
            return error.failure
        if isinstance(error, RetryLater):
            counts = not isinstance(error, Postpone)
            return cls(describe(error), pause_seconds=error.seconds, counts=counts)
        if not isinstance(error, FinalError) and (refusal := refusal_in(error)):
            namespace = refusal.metadata.get("namespace")
            return cls(describe(refusal), counts=False, needs_space=True, full_namespace=namespace)
        parts = tuple(map(_storable, traceback.format_exception(error)))
        return cls(describe(error), parts, is_final=isinstance(error, FinalError))

    @classmethod
    def of_text(cls, reason: str) -> Failure:
        return cls(_storable(reason))

    def short_traceback(self) -> str | None:
        """Return the end of the traceback, which has the innermost frames."""
        kept: list[str] = []
        size = 0
        for part in reversed(self.traceback):
            data = _UNDERLINING.sub("", part).encode()
            if len(data) > _MAX_PART_BYTES:
                data = data[:_MAX_PART_BYTES] + b"...\n"
            size += len(data)
            if size > _MAX_TRACEBACK_BYTES:
                kept.append("Traceback (most recent call last):\n  ...\n")
                break
            kept.append(data.decode(errors="ignore"))
        return "".join(reversed(kept)).rstrip() or None


class AttemptFailed(Exception):
    """Raised in the block of a job for a failure that is not an exception in this thread.

    Examples are an exceeded time limit, and an error in a handler's thread or child process.
    """

    def __init__(self, failure: Failure, cause: BaseException | None = None) -> None:
        super().__init__(failure.reason)
        self.failure: Final = failure
        self.cause: Final = cause
        """For the log: the exception in another thread."""


def describe(error: BaseException) -> str:
    """The error as text that the store accepts, whatever the exception contains."""
    try:
        text = str(error)
    except Exception as failure:  # noqa: BLE001 - it runs code of the exception
        text = f"str() has raised {failure.__class__.__name__}"
    return _storable(f"{error.__class__.__name__}: {text}")


def escape_controls(text: str) -> str:
    """Replace control characters with escape sequences.

    An error can contain input of users, which must not control the terminal that shows a log.
    """
    return _CONTROLS.sub(lambda control: repr(control[0])[1:-1], text)


def escape_traceback(record: logging.LogRecord) -> bool:
    """Escape the control characters in the traceback of a log record, as a logging filter.

    Only `exc_text` changes, which formatters print. Error trackers get the original `exc_info`.
    """
    if record.exc_info and not record.exc_text:
        text = logging.Formatter().formatException(record.exc_info)
        if _CONTROLS.search(text):
            record.exc_text = escape_controls(text)
    return True


def _storable(text: str) -> str:
    """Escape lone surrogates, which cannot be encoded as UTF-8.

    They occur, for example, in the name of a file that is not valid UTF-8.
    """
    return text.encode(errors="backslashreplace").decode()
