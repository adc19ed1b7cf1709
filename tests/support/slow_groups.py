"""Reads slow_groups.txt, the list of the test files that `make test` leaves out."""

from pathlib import Path

TESTS = Path(__file__).parents[1]


def slow_groups() -> dict[str, list[Path]]:
    """The files that each line selects."""
    lines = (TESTS / "slow_groups.txt").read_text(encoding="utf-8").splitlines()
    return {line: list(TESTS.glob(line)) for line in lines if line and not line.startswith("#")}
