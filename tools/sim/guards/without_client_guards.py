"""The functions of the client without their guards. The programs of writers.py must notice."""

from typing import Final

from kvorum._transport import pending
from kvorum._transport.cluster.write_queue import WriteQueue
from kvorum._transport.pending import PendingCall
from kvorum._transport.session.outbox import OutgoingCall
from kvorum._transport.transitions import State

_take_back = WriteQueue.take_back


def _take_back_without_the_number(
    queue: WriteQueue, write: PendingCall, pause_seconds: float = 0.0
) -> None:
    write.settle()
    _take_back(queue, write, pause_seconds)


GUARDS: Final = (
    (
        "send-without-the-fence",
        "a write says up to which number all writes have ended",
        *(PendingCall, "prepare", OutgoingCall.prepare),
    ),
    (
        "forget-a-lost-attempt",
        "a write whose attempt was lost may have been applied",
        *(pending, "state_after", lambda *_: State.UNSENT),
    ),
    (
        "change-streams-before-the-drain",
        "writes change to another stream only when the former one has answered them",
        *(WriteQueue, "_is_drained", lambda _: True),
    ),
    (
        "retry-with-a-new-number",
        "a write keeps its number in all attempts",
        *(WriteQueue, "take_back", _take_back_without_the_number),
    ),
)
"""The arguments for `Mutant` in mutants.py."""
