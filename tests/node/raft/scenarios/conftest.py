"""The option that replaces the output in golden scripts by the actual output."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write the output of golden scripts anew"
    )


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    # The default is needed if this folder is collected after the options were parsed.
    return bool(request.config.getoption("--rewrite", default=False))
