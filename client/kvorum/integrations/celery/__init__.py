"""kvorum as the broker and the result backend of Celery.

    broker_url = result_backend = "kvorum://h1,h2,h3"
    broker_transport = "kvorum.integrations.celery:Transport"

The modules:

    settings.py     the URL and the options; the store and the keys that they name
    transport.py    `Transport`: a connection
    connection.py   what the channels of a connection share
    inbox.py        passes messages to the thread of a connection
    channel.py      the operations of AMQP that kombu needs
    routing.py      finds the queues of a message, and writes the message to them
    jobs.py         takes the jobs of task queues
    listeners.py    receives broadcasts, replies and events
    revocations.py  remembers revoked tasks for workers that start later
    backend.py      `Backend`: the results of tasks, groups and chords
    results.py      writes the state of a task
    waiting.py      waits for results
    chords.py       counts the finished tasks of a chord
"""

from kvorum.integrations import missing

try:
    import celery  # noqa: F401 - the modules of this package rely on this check
except ImportError as error:
    raise missing("celery", error) from error

from kvorum.integrations.celery.backend import Backend
from kvorum.integrations.celery.transport import Transport

__all__ = ["Backend", "Transport"]
