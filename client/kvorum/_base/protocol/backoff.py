"""The delays between the attempts of a call."""

from random import SystemRandom
from typing import Final

MIN_BACKOFF_SECONDS: Final = 0.01
MAX_BACKOFF_SECONDS: Final = 0.2
"""The maximum delay between attempts of one call, if the node does not ask for more."""
MAX_SPREAD: Final = 0.25
"""The random share by which delays of different clients differ."""
_RANDOM: Final = SystemRandom()


def jitter(seconds: float) -> float:
    """Randomize a delay, so that clients do not all react to an event at the same time."""
    return seconds * _spread(1 - MAX_SPREAD)


def asked_delay(seconds: float | None) -> float:
    """Return the delay for a RetryInfo: at least what the node asks for (google.rpc.RetryInfo)."""
    return (seconds or 0.0) * _spread(1.0)


def backoff_seconds(attempts: int, asked_seconds: float | None) -> float:
    """Return the delay after this number of attempts, and at least what the node asks for."""
    backoff = min(MIN_BACKOFF_SECONDS * 2 ** min(attempts, 10), MAX_BACKOFF_SECONDS)
    return max(jitter(backoff), asked_delay(asked_seconds))


def _spread(least: float) -> float:
    return _RANDOM.uniform(least, 1 + MAX_SPREAD)
