"""Calls that other stores accept get an error that shows the right call."""

import traceback
from collections.abc import Iterable

import jinja2
import pytest

import kvorum


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        ("kv.set('a', 1)", "put(key, value)"),
        ("kv.get('user')['name']", "entry.value['name']"),
        ("kv.get('nobody', {})", "get_value(key, default)"),
        ("with kv.transaction() as txn: txn.put('a', 1)", "kv.transaction().run(body)"),
    ],
)
def test_the_error_of_a_blocking_store_shows_the_call(mistake: str, remedy: str) -> None:
    with kvorum.open_sync("memory:") as kv:
        kv.put("user", {"name": "Ann"})
        with pytest.raises((TypeError, AttributeError)) as raised:
            exec(mistake, {"kv": kv})
    [message] = traceback.format_exception_only(raised.value)
    assert remedy in message
    assert "Did you mean" not in message


async def test_the_error_of_an_asynchronous_store_shows_the_call() -> None:
    async with kvorum.open("memory:") as kv:
        assert not hasattr(kv, "set")
        with pytest.raises(AttributeError, match="use put"):
            await kv.set("a", 1)
        with pytest.raises(TypeError, match="get_value"):
            await kv.get("a", 1)
        with pytest.raises(TypeError, match=r"await kv.transaction\(\).run"):
            async with kv.transaction():
                pass


def test_templates_still_read_the_fields_of_an_entry() -> None:
    with kvorum.open_sync("memory:") as kv:
        kv.put("user", {"name": "Ann"})
        entry = kv.get("user")
    assert jinja2.Template("{{ entry['value'].name }}").render(entry=entry) == "Ann"
    assert not isinstance(entry, Iterable)
