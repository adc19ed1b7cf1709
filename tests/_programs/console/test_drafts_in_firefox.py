"""The tests of test_drafts_in_a_browser.py, in Firefox. Only `make test-release` runs them."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.web import drafts
from tests.support.web.firefox import FirefoxPage, firefox

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def page(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[FirefoxPage]:
    async with firefox(tmp_path_factory.mktemp("firefox")) as opened:
        yield opened


@pytest.mark.parametrize("steps", drafts.RETURNS)
async def test_a_conflict_of_a_record_appears_again(page: FirefoxPage, steps: str) -> None:
    await drafts.return_from_a_conflict_of_a_record(page, steps)


@pytest.mark.parametrize("step", ["reload", "back"])
async def test_a_conflict_of_a_flag_appears_again(page: FirefoxPage, step: str) -> None:
    await drafts.return_from_a_conflict_of_a_flag(page, step)


@pytest.mark.parametrize("step", ["reload", "back"])
async def test_a_draft_keeps_its_revision(page: FirefoxPage, step: str) -> None:
    await drafts.return_to_a_form_after_another_change(page, step)
