"""Keys and values as text: without ambiguity, bounded, and without secrets."""

import json
import pickle

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import KV, InvalidArgument
from kvorum._base.security.tokens import create_token
from kvorum._programs.console import text
from kvorum.patterns import SessionStore


@given(st.binary() | st.text().map(str.encode) | st.text("\\ x*f\n").map(str.encode))
def test_every_key_is_read_back_from_printable_text(key: bytes) -> None:
    shown = text.show(key)
    assert text.parse(shown) == text.parse(text.address(key)) == key
    assert shown.isprintable()
    assert shown == shown.strip()


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("user:Zoë 日本", "user:Zoë 日本"),
        ("Zoe\u0308", r"Zoe\u0308"),
        (b"\xff", r"\xff"),
        (r"\xff", r"\\xff"),
        ("\x85", r"\u0085"),
        ("a\u202eb\u3164\n", r"a\u202eb\u3164\n"),
        (" a  b ", r"\x20a \x20b\x20"),
    ],
)
def test_keys_that_would_look_alike_are_escaped(key: str | bytes, shown: str) -> None:
    assert text.show(key) == shown


@pytest.mark.parametrize(
    "typed", ["C:\\dir", "a\\", r"\x1", r"\ud800", r"\Uffffffff", "\\*" + "0" * 16]
)
def test_a_wrong_escape_is_refused(typed: str) -> None:
    with pytest.raises(InvalidArgument):
        text.parse(typed)


@pytest.mark.parametrize(
    ("prefix", "cookie"),
    [
        ("django::1:django.contrib.sessions.cache", "abcdefghijklmnopqrstuvwxyzabcdef"),
        ("django:shop:1:django.contrib.sessions.cached_db", "0123456789abcdefghijklmnopqrstuv"),
        ("cachelib:session:", "3f1c2b9e-7a44-4c0e-9d53-0a1b2c3d4e5f"),
        ("cachelib:shop:", "Zq3-Xk9_Lm2Vb7Rt5Yw1Nc8Hd4Jf6Gs0PaUeIoTy-Kx"),
        ("expiring:invitation:", "H3B25PXZH6Ns"),
        ("reset_token/", "9c41e07ab5d2f8369e1b7a40c3d5f628"),
    ],
)
def test_a_cookie_in_a_key_is_neither_in_its_label_nor_in_its_address(
    prefix: str, cookie: str
) -> None:
    key = prefix + cookie
    assert text.label(key) == f"{prefix}{cookie[:4]}•••"
    assert text.label(key, skip=len(prefix)) == f"{cookie[:4]}•••"
    assert cookie[4:12] not in text.address(key)
    assert text.parse(text.address(key)) == key.encode()
    assert text.preview(key, b'"ann"').startswith("(hidden, because ")


@pytest.mark.parametrize("name", ["session", "login"])
async def test_the_records_of_a_session_store_have_no_preview(memory: KV, name: str) -> None:
    sessions = SessionStore(memory, ttl=600, lifetime=6000, name=name)
    token, session = await sessions.create("ann", data={"cart": ["pen"]})
    await sessions.rotate(token)
    for entry in await memory.list(type="bytes"):
        assert text.preview(entry.key, entry.value).startswith("(hidden, because ")
        assert session.id not in text.label(entry.key)


@pytest.mark.parametrize("time", ["2027-01-01T10", "week-2027-01-04", "20270101T100000.000000Z"])
def test_a_date_in_a_key_is_no_secret(time: str) -> None:
    assert text.label(f"sessions_per_day:{time}") == f"sessions_per_day:{time}"


@pytest.mark.parametrize(
    "before",
    [
        "api_key=",
        "f(x, token=",
        "{'password': ",
        r"\"secret\":",
        "password: ",
        "DB_PASSWORD = ",
        "<token>",
    ],
)
def test_a_list_and_a_page_hide_the_same_text(before: str) -> None:
    error = f"{before}hunter2"
    assert text.until_secret(error) == text.lines(error, reveal=False) == f"{before}•••"
    assert text.secret_in("", error.encode()).startswith("the name of a field contains")


def test_a_field_is_found_in_binary_values() -> None:
    for name, is_secret in (("password", True), ("passenger", False)):
        value = {name: "x" * 128}
        pickles = [pickle.dumps(value, protocol) for protocol in (0, 2, 5)]
        for encoded in (msgpack.packb(value), str(value).encode("utf-16"), *pickles):
            assert bool(text.secret_in(encoded)) == is_secret, encoded


@pytest.mark.parametrize(
    "value",
    [
        "TokenError: it has expired",
        '"The session of your Subscription is over."',
        '{"key":"sessions-per-day"}',
        '{"usage":{"total_tokens":12,"prompt_tokens_details":{"cached_tokens":null}}}',
        '{"totalTokenCount": 12}',
    ],
)
def test_a_mere_word_is_no_secret(value: str) -> None:
    assert (text.secret_in(value), text.until_secret(value)) == ("", value)


@pytest.mark.parametrize("value", [{"token": 123456}, {"tokens": ["a"]}, {"tokens": "12"}])
def test_only_a_count_of_tokens_is_no_secret(value: object) -> None:
    for encoded in (json.dumps(value).encode(), msgpack.packb(value)):
        assert text.secret_in(encoded)
        assert text.preview("a", encoded).endswith("•••")


def test_only_the_invisible_characters_of_emoji_are_kept_in_a_label() -> None:
    emoji = "\u2764\ufe0f\u200d\U0001f525 1\ufe0f\u20e3 \U0001f468\u200d\U0001f469"
    assert text.label(emoji) == emoji != text.show(emoji)
    assert text.label("a\u200d\u2764\u200db\ufe0f") == "a\\u200d\u2764\\u200db\\ufe0f"


def test_a_preview_is_one_short_line_without_secrets() -> None:
    token, stored = create_token()
    assert text.preview("a", f'"{token}"'.encode()) == f'"kvorum_{stored.id}_•••'
    assert text.preview("a", b" " * 95 + token.encode()).endswith(f"{stored.id}_•••")
    assert text.preview("a", b'{"id":1,"apiKey":"k"}') == '{"id":1,"apiKey":•••'
    assert text.preview("a", "a\n  b\x1b\u202e".encode()) == r"a b\x1b\u202e"
    assert text.preview("a", "€".encode() * 100_000) == "€" * text.PREVIEW_CHARACTERS + "…"
    assert text.preview("a", pickle.dumps({"user": "ann"})).startswith("(pickle, ")


def test_a_long_label_is_shortened_between_escapes() -> None:
    assert text.label(b"\xff" * 8192, characters=21) == r"\xff\xff\xff … \xff\xff"
