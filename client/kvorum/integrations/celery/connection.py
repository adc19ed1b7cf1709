"""What the channels of one connection share."""

from kvorum.integrations.celery.inbox import Inbox
from kvorum.integrations.celery.listeners import Listener
from kvorum.integrations.celery.routing import Router
from kvorum.integrations.celery.settings import Settings
from kvorum.toolkit import ProcessStamp


class Connection:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.router = Router(settings)
        self.listeners: dict[str, Listener] = {}
        """The temporary queues that the channels have declared."""
        self.auto_deleted: dict[str, set[str]] = {}
        """The other queues with `auto_delete`, and the exchange types that make them temporary."""
        self._process = ProcessStamp()
        self._inbox: Inbox | None = None

    @property
    def inbox(self) -> Inbox:
        """Only connections that consume need its sockets."""
        if self._inbox is None:
            self._inbox = Inbox()
        return self._inbox

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child. It must leave its parent's messages alone."""
        return self._process.is_inherited()

    def close(self) -> None:
        self.router.close()
        if self._inbox is not None:
            self._inbox.close()
            self._inbox = None
