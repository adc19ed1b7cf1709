"""The page "Flags" without a browser: what its forms change, keep and refuse."""

import html
import re
from typing import Any

import httpx
import pytest

from kvorum import KV
from kvorum._programs.console.pages import flags as flags_page
from kvorum.patterns import FeatureFlags
from tests.support.web.consoles import hidden_fields, web_client

SAVE = "/flags/save?name=a"


async def flags_of(kv: KV, name: str = "flag") -> FeatureFlags:
    return FeatureFlags(kv, f"{{{name}}}" if len(await kv.partitions()) > 1 else name)


def form_in(page: httpx.Response) -> dict[str, Any]:
    """The fields of the form for the rules, as a browser sends them."""
    form = re.search(r'action="[^"]*/flags/save.*?</form>', page.text, re.DOTALL)[0]
    fields: dict[str, Any] = {}
    for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form):
        fields.setdefault(name, []).append(html.unescape(value))
    fields.pop("remove", None)
    users = re.search(r"<textarea[^>]*>(.*?)</textarea>", form, re.DOTALL)[1]
    return fields | {"users": html.unescape(users).replace("\n", "\r\n")}


async def test_saving_changes_only_the_edited_fields(site: httpx.AsyncClient, kv: KV) -> None:
    flags = await flags_of(kv)
    odd = {"users": ["a,b", " c"], "variants": {" x": "1", "y": 1.0}, "description": "two\nlines"}
    await flags.set("a", where={"country": ["NL"]}, salt="s", **odd)
    form = form_in(await site.get("/flags/flag?name=a"))
    assert "Nothing was edited" in (await site.post(SAVE, data=form)).text
    await flags.update("a", users=["concurrent"], enabled=False)
    before = await flags.get("a")
    await site.post(SAVE, data=form | {"percentage": "12,5"})
    assert await flags.get("a") == before.replace(percentage=12.5)


async def test_a_concurrent_change_of_the_same_field_is_shown(
    site: httpx.AsyncClient, kv: KV
) -> None:
    flags = await flags_of(kv)
    await flags.set("a", percentage=10)
    form = form_in(await site.get("/flags/flag?name=a"))
    revision = await flags.update("a", percentage=77, users=["ann"])
    refused = await site.post(SAVE, data=form | {"percentage": "20"})
    assert (refused.status_code, (await flags.get("a")).revision) == (409, revision)
    assert re.search("Now stored:.*77%", refused.text)
    await site.post(SAVE, data=form_in(refused))
    flag = await flags.get("a")
    assert (flag.percentage, flag.users) == (20, {"ann"})
    kept = await site.post("/flags/delete?name=a", data={"revision": revision})
    assert "was not deleted" in kept.text


async def test_wrong_input_is_kept_and_changes_nothing(site: httpx.AsyncClient, kv: KV) -> None:
    flags = await flags_of(kv)
    await flags.set("a", percentage=10)
    before = await flags.list()
    form = form_in(await site.get("/flags/flag?name=a"))
    for wrong, cause in (
        ({"percentage": ["0.25"]}, "write 25% or 0.25%"),
        ({"value": ["1"]}, "needs a name"),
        ({"variant": ["x", "x"]}, "given twice"),
        ({"variant": ["x", "y"], "weight": ["1", ""]}, "needs a weight"),
    ):
        page = await site.post(SAVE, data=form | wrong)
        assert (page.status_code, cause in page.text) == (400, True)
        assert all(form_in(page)[name][: len(wrong[name])] == wrong[name] for name in wrong)
    assert (await site.post("/flags/create", data={"name": "a"})).status_code == 409
    assert (await site.post("/flags/create", data={"name": "a:b"})).status_code == 400
    assert (await site.post("/flags/switch?name=b", data={"enabled": "true"})).status_code == 404
    assert (
        await site.post("/flags/delete?name=a", data={"revision": "9" * 5000})
    ).status_code == 400
    assert await flags.list() == before


async def test_a_large_flag_with_another_prefix_has_a_small_page(
    site: httpx.AsyncClient, kv: KV
) -> None:
    await (await flags_of(kv, "shop")).set("a", variants={"large": "x" * 600_000}, percentage=100)
    assert "/flags/flag?prefix=shop&amp;name=a" in (await site.get("/flags?prefix=shop:")).text
    page = await site.get("/flags/flag?prefix=shop&name=a&user=ann")
    assert "too large for a form" in page.text
    assert len(page.text) < 20_000


async def test_the_prefix_of_other_data_is_neither_loaded_nor_revealed(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flags_page, "MAX_READ", 1)
    await kv.put("{session}:k3v9x0q7m2n8b5c1z4l6", 1)
    page = await site.get("/flags?prefix={session}")
    assert ("not a flag" in page.text, "x0q7m2n8" in page.text) == (True, False)
    await kv.put("{session}:second", 1)
    page = await site.get("/flags?prefix={session}")
    assert (page.status_code, "too many" in page.text) == (400, True)


async def test_a_flag_is_switched_only_with_the_rules_that_were_shown(
    site: httpx.AsyncClient, kv: KV
) -> None:
    flags, action = await flags_of(kv), "/flags/switch?name=a"
    await flags.set("a", percentage=1, enabled=False)
    (form,) = hidden_fields(await site.get("/flags"), re.escape(action))
    await flags.update("a", percentage=100)
    refused = await site.post(action, data=form)
    assert ("was not switched" in refused.text, (await flags.get("a")).enabled) == (True, False)
    (form,) = hidden_fields(refused, re.escape(action))
    for _ in range(2):
        assert "a is on for" in (await site.post(action, data=form)).text


async def test_the_list_has_the_flags_of_all_partitions(memory: KV) -> None:
    await memory.namespaces.create("shop", partitions=2)
    own = FeatureFlags(memory.namespace("shop/1"))
    await own.set("a")
    async with web_client(memory) as web:
        await web.post("/ns/shop/flags/create", data={"name": "b"})
        assert await FeatureFlags(memory.namespace("shop"), "{flag}").get("b")
        action = "/ns/shop/1/flags/switch?name=a"
        (form,) = hidden_fields(await web.get("/ns/shop/flags"), re.escape(action))
        listed = await web.post(action, data=form)
        assert (listed.url.path, (await own.get("a")).enabled) == ("/ns/shop/flags", False)
        assert 'href="/ns/shop/flags/flag?name=b"' in listed.text

        refused = await web.post("/ns/shop/1/flags/create", data={"name": "c"})
        assert (refused.status_code, await own.get("c")) == (400, None)
        await web.post("/ns/shop/1/flags/create", data={"name": "c", "foreign": "on"})
        assert await own.get("c")
