"""Formats log lines as text or as JSON.

    2026-11-22T17:34:00.123Z info    n1 leader 7@3 leads
    2026-11-22T17:34:00.456Z info    n1 [shop] follower 1@1 follows n2

The code logs through the standard library. structlog formats the lines, because it is well
maintained and produces both formats with the same processors. Lines about a Raft group contain the
node, the namespace unless it is `default`, the role of the node, and the position of the last entry
in its log (`index@term`).
"""

import logging
import sys

import structlog
from structlog.types import EventDict, Processor, WrappedLogger

_OPENING = {"node": "{}", "namespace": "[{}]", "role": "{}", "position": "{}"}


def configure(*, level: str, json: bool) -> None:
    """Send all log lines of this process to stderr."""
    shared: list[Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.ExtraAdder(),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    render: Processor = structlog.processors.JSONRenderer() if json else _render_text
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                structlog.processors.format_exc_info,
                render,
            ],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


def _render_text(logger: WrappedLogger, name: str, event: EventDict) -> str:
    del logger, name
    exception = event.pop("exception", None)
    words = [str(event.pop("timestamp")), f"{event.pop('level'):<7}"]
    words += [form.format(event.pop(key)) for key, form in _OPENING.items() if key in event]
    event.pop("term", None)  # omitted, because the position contains a term
    words.append(str(event.pop("event")))
    words += [f"{key}={value}" for key, value in event.items()]
    line = " ".join(words)
    return line if exception is None else f"{line}\n{exception}"
