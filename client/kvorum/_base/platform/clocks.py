"""Clocks that keep running in a test that has frozen the time.

freezegun replaces the functions of `time`, and every global variable that refers to one of them.
Timers and timeouts would then never end, or all end at once when the test changes the date. A
second instance of the module has its own function objects, which are as fast, and stay real. This
also works if kvorum is imported while the time is frozen.
"""

import time
from collections.abc import Callable
from importlib.util import module_from_spec
from typing import Final

assert time.__spec__ is not None  # noqa: S101 - only `__main__` has none
_unpatched: Final = module_from_spec(time.__spec__)

monotonic: Final[Callable[[], float]] = _unpatched.monotonic
monotonic_ns: Final[Callable[[], int]] = _unpatched.monotonic_ns
perf_counter: Final[Callable[[], float]] = _unpatched.perf_counter
time_ns: Final[Callable[[], int]] = _unpatched.time_ns
