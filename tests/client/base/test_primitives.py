"""The locks of kvorum stay usable after the exception of a signal handler."""

from tests.support.programs import run_program


def test_an_interrupted_call_leaves_no_lock_held() -> None:
    """On Python 3.14, a plain `with` leaves about a third of these locks held."""
    program = """
from kvorum._base.platform.primitives import RLock, call_locked

def interrupt(*_):
    raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
locks = [RLock() for _ in range(500)]
for lock in locks:
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0001)
        while True:
            call_locked(lock, len, "")
    except KeyboardInterrupt:
        pass
print(sum(lock.locked() for lock in locks))
"""
    assert run_program(program, "") == ["0"]
