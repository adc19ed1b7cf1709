"""The fixtures of these tests."""

from tests.support.client import stalls

clock_without_stalls = stalls.clock_without_stalls
