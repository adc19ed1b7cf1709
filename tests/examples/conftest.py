"""The bookshop on each kind of store that it is tested with."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.web.shop import running_shop


@pytest.fixture(
    params=["directory", pytest.param("cluster", marks=[pytest.mark.cluster, pytest.mark.slow])]
)
def shop_target(request: pytest.FixtureRequest) -> str | None:
    """An empty store. None: the default of the command."""
    if request.param == "directory":
        return None
    target: str = request.getfixturevalue("three_nodes").target
    return target


@pytest.fixture
async def shop(shop_target: str | None, tmp_path: Path) -> AsyncIterator[str]:
    async with running_shop(shop_target, tmp_path / "shop.log") as address:
        yield address
