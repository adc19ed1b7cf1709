"""No save overwrites a change that the user has not seen, also after a reload or Back."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page

from tests.support.web import drafts

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def page(browser: Browser) -> AsyncIterator[Page]:
    async with await browser.new_page() as opened:
        yield opened


@pytest.mark.parametrize("steps", drafts.RETURNS)
async def test_a_conflict_of_a_record_appears_again(page: Page, steps: str) -> None:
    await drafts.return_from_a_conflict_of_a_record(page, steps)


@pytest.mark.parametrize("step", ["reload", "back"])
async def test_a_conflict_of_a_flag_appears_again(page: Page, step: str) -> None:
    await drafts.return_from_a_conflict_of_a_flag(page, step)


@pytest.mark.parametrize("step", ["reload", "back"])
async def test_a_draft_keeps_its_revision(page: Page, step: str) -> None:
    await drafts.return_to_a_form_after_another_change(page, step)
