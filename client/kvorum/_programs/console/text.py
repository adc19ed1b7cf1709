r"""Shows keys and values as text, in pages, forms and addresses.

Keys are bytes. The console writes them in one notation, in which different keys look different:

    user:Zoë       printable UTF-8 is unchanged
    \\             a backslash
    \n \r \t       line breaks and tabs
    \xff           a byte: a control character, a space that is easy to miss, or not UTF-8
    \u202e         a character that is invisible, or that changes the direction of the text

The key of a Django or Flask session contains the cookie of a user. `label` and `address` leave out
such secrets, so that they are neither on a screen nor in the history of a browser.

Rules of this module:

- The results are plain text. The templates, which have `FILTERS`, escape them for HTML.
- Values are decoded only as UTF-8 or MessagePack. In particular, a pickle is never loaded.
- `parse` returns the bytes that were passed to `show` or `address`.
"""

import re
import secrets
import unicodedata
from bisect import bisect_right
from collections.abc import Callable
from hashlib import blake2s
from typing import Final

from kvorum._programs.console import formats, msgpack_values
from kvorum._programs.console.session_keys import session_in
from kvorum.codecs import Key, decode_key, encode_bound
from kvorum.errors import InvalidArgument

LABEL_CHARACTERS: Final = 200
PREVIEW_CHARACTERS: Final = 120

_NAMED: Final = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_UNNAMED: Final = {written: character for character, written in _NAMED.items()}
_BLANK: Final = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0"
    "\U000e0100-\U000e01ef]"
)
"""Characters that are invisible, although Python calls them printable."""
_EMOJI: Final = (
    "[\u00a9\u00ae\u203c\u2049\u2122\u2139\u2190-\u27ff\u2900-\u2bff\U0001f000-\U0001faff]"
)
_IN_EMOJI: Final = re.compile(
    f"(?<={_EMOJI})\ufe0f|(?<=[0-9#*])\ufe0f\u20e3|(?:(?<={_EMOJI})|(?<={_EMOJI}\ufe0f))\u200d{_EMOJI}"
)
"""Begins with an invisible character that gives an emoji its colors, or joins it with the next."""
_SUSPECT: Final = re.compile(r"[^ -\[\]-~]|^ | \Z|(?<= ) ")
"""Everything but printable ASCII; backslashes; spaces at an end or after another space."""
_ESCAPE: Final = re.compile(
    r"(\\(?:x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|\*[0-9a-f]{16}|.?))", re.DOTALL
)
UNSAFE: Final = re.compile(
    "([\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff"
    "\udc80-\udcff]+)"
)
"""What a value cannot show as it is: control characters except tabs and line feeds, marks for the
direction of text, and bytes that are not UTF-8."""

_WORDS: Final = "session|token|secret|passw(?:or)?d|credential|api[-_]?key|invitation|invite(?!d)"
_WORD: Final = re.compile(f"(?P<word>{_WORDS})", re.ASCII | re.IGNORECASE)
_DJANGO_SESSION: Final = re.compile(r"django\.contrib\.sessions\.cache(?:d_db)?(\w{8,})", re.ASCII)
_RANDOM: Final = re.compile(r"[\w+=-]{12,}", re.ASCII)
"""As short as a code that people pass on, such as `token_urlsafe(9)`."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(?:T[\d-]*Z?)?|20\d{6}T\d+Z?")
_AFTER_NAME: Final = (
    r"""\\?["']\s*[:;]\s*"""  # JSON, a dict, or serialized PHP
    r"|(?<!Error)(?<!Exception)[ \t]*[:=][ \t]*"  # YAML, settings, headers, addresses and calls
    r"|>"  # XML
    r"|\np\d+\n"  # the oldest format of pickle
)
_COUNT: Final = (
    rf"(?i:tokens(?:_?used)?|token_?count)(?:{_AFTER_NAME})(?:\d{{1,9}}|null|None)(?![\w-])"
    r"|(?i:tokens_?details)"
)
"""The usage of a language model. The number in a field `token` can be a code for a login."""
_SECRET_VALUE: Final = re.compile(
    rf"(?!{_COUNT})(?P<word>(?i:{_WORDS}))[\w-]{{0,64}}(?:{_AFTER_NAME})"
    r"|kvorum_[0-9a-f]{12}_"  # the ID of a token of kvorum
)
"""What precedes a secret in text."""
_BEFORE_KEY: Final = re.compile(r'(?:^|"key":\s*)"(?=([^"\s]{0,1024}))')
"""What precedes a key in a value. That of a job is a field, or the whole value of a record."""
_BINARY: Final = re.compile("[\0\udc80-\udcff]")
_SEARCHED_BYTES: Final = 256 * 1024
"""No page shows more of one value."""
_SHOWN_OF_SECRET: Final = 4
_MAX_REFERENCES: Final = 20_000

_salt: Final = secrets.token_bytes(16)
_references: Final[dict[str, str]] = {}
"""The secrets that `address` has left out, by their references. The newest is last."""


def show(key: Key) -> str:
    """Return a complete key or prefix in the notation, for example for the field of a form."""
    return _show(_as_text(key), joins_emoji=False)


def _show(text: str, *, joins_emoji: bool) -> str:
    # "e" with a combining accent looks like "é".
    is_composed = unicodedata.is_normalized("NFC", text)

    def replace(found: re.Match[str]) -> str:
        character = found[0]
        if joins_emoji and _IN_EMOJI.match(text, found.start()):
            return character
        is_plain = is_composed and not character.isascii() and character.isprintable()
        return character if is_plain and not _BLANK.match(character) else escape(character)

    return _SUSPECT.sub(replace, text)


def label(
    key: Key, *, skip: int = 0, characters: int = LABEL_CHARACTERS, reveal: bool = False
) -> str:
    """Return a key for a list or a title: by default without secrets, and with a gap if it is long.

    `skip` is the number of bytes at the beginning that the page shows elsewhere. Unlike in `show`,
    joined emoji have no escapes.
    """
    shown = "".join(
        "•••" if index % 2 and not reveal else _show(part, joins_emoji=True)
        for index, part in enumerate(_split_secrets(key, skip))
    )
    if len(shown) <= characters:
        return shown
    # Half of an escape would look like another key.
    cuts = [found.start() for found in re.finditer(f"{_ESCAPE.pattern}|.", shown)]
    head, tail = (
        cuts[bisect_right(cuts, position) - 1]
        for position in (characters * 2 // 3, len(shown) - characters // 3)
    )
    return f"{shown[:head]} … {shown[tail:]}"


def address(key: Key, *, skip: int = 0) -> str:
    """Return a key for a query string or a hidden field. The caller percent-encodes it.

    A secret is replaced by a reference, which only this process can resolve.
    """
    parts = _split_secrets(key, skip)
    return "".join(_refer(part) if index % 2 else show(part) for index, part in enumerate(parts))


def parse(text: str) -> bytes:
    """Return the bytes of text in the notation. Raises `InvalidArgument` for a wrong escape."""
    parts = enumerate(_ESCAPE.split(text))
    return b"".join(_unescape(part) if index % 2 else encode_bound(part) for index, part in parts)


def parse_name(text: str) -> str:
    """Like `parse`, for the name of a flag, a queue or a lock."""
    return decode_key(parse(text))


def secret_of(name: Key, *values: bytes | str) -> str:
    """Say why a record, job, flag or stream seems to have a secret, or return ""."""
    return secret_name(name) or secret_in(*values)


def secret_name(key: Key) -> str:
    """Say why a name seems to have a secret value, or return ""."""
    if found := _WORD.search(text := _as_text(key)):
        return f'the name contains "{found["word"]}"'
    return "it seems to be a session" if session_in(text) else ""


def hidden_part(key: Key) -> str:
    """Say why `label` leaves out a part of a name, or return ""."""
    return "a name seems to contain a secret" if _secret_spans(_as_text(key)) else ""


def secret_in(*values: bytes | str) -> str:
    """Say why one of the values seems to contain a secret, or return ""."""
    for value in values:
        decoded = None if isinstance(value, str) else msgpack_values.as_json(value)
        start = decoded or value[:_SEARCHED_BYTES]
        text = start if isinstance(start, str) else decode_key(start)
        found = _first_secret(text)
        if found is None and _BINARY.search(text):
            # Each binary format has its own bytes around a name. UTF-16 has NUL inside of it.
            found = _WORD.search(text.replace("\0", ""))
        if found is not None and found.re is _BEFORE_KEY:
            return "it contains a secret key"
        if found is not None:
            word = found["word"]
            return f'the name of a field contains "{word}"' if word else "it has a token of kvorum"
    return ""


def hidden(reason: str) -> str:
    """Return what a list shows instead of a secret."""
    return f"(hidden, because {reason})"


def preview(
    key: Key, value: bytes, *, characters: int = PREVIEW_CHARACTERS, reveal: bool = False
) -> str:
    """Return one short line about the value of a key, by default without secrets."""
    if not reveal and (reason := secret_name(key)):
        return hidden(reason)
    if not value:
        return "(empty)"
    value = msgpack_values.as_json(value) or value
    text = decode_key(value[: 4 * characters + 4])[: characters + 1]
    if _BINARY.search(text):
        return f"({binary_kind(value)}, {formats.size(len(value))})"
    return (one_line if reveal else until_secret)(text, characters=characters)


def until_secret(text: str, *, characters: int = PREVIEW_CHARACTERS) -> str:
    """Like `one_line`, for a list: the result ends before the first secret."""
    secret = _first_secret(text[:characters])
    if secret is None:
        return one_line(text, characters=characters)
    return f"{one_line(text[: secret.end()], characters=characters)}•••"


def lines(text: str, *, reveal: bool) -> str:
    """Return an error or a traceback with its line breaks, by default up to the first secret."""
    if not reveal and (secret := _first_secret(text)):
        text = f"{text[: secret.end()]}•••"
    return _visible(text.replace("\r\n", "\n"))


def one_line(text: str, *, characters: int = PREVIEW_CHARACTERS) -> str:
    """Return the beginning of any text from the store, such as an error, on one line."""
    shown = _visible(re.sub(r"\r?\n\s*|\t", " ", text[:characters]))
    return shown if len(text) <= characters else f"{shown}…"


def binary_kind(value: bytes) -> str:
    """Name a value that is not text, by its first and last bytes."""
    is_pickle = value[:1] == b"\x80" and b"\x02" <= value[1:2] <= b"\x05" and value.endswith(b".")
    return "pickle" if is_pickle else "binary"


def escape(characters: str) -> str:
    """Return the escape of each character."""
    return "".join(map(_escape, characters))


def _visible(text: str) -> str:
    # JSON can contain halves of surrogate pairs, which a page cannot be encoded with.
    return re.sub(f"{UNSAFE.pattern}|[\ud800-\udfff]", lambda found: escape(found[0]), text)


def _escape(character: str) -> str:
    code = ord(character)
    if character in _NAMED:
        return _NAMED[character]
    if code < 0x80 or 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code & 0xFF:02x}"
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


def _unescape(written: str) -> bytes:
    kind, digits = written[1:2], written[2:]
    if written in _UNNAMED:
        return _UNNAMED[written].encode()
    if not digits:
        raise InvalidArgument(
            f"{written} is not an escape: write \\\\ for a backslash, or \\xff for a byte"
        )
    if kind == "x":
        return bytes.fromhex(digits)
    if kind == "*":
        if digits not in _references:
            raise InvalidArgument(
                "links to sessions and tokens are temporary: open the key from its list again"
            )
        return _references[digits].encode()
    try:
        return chr(int(digits, 16)).encode()
    except ValueError, OverflowError:
        raise InvalidArgument(f"{written} is not a Unicode character") from None


def _as_text(key: Key) -> str:
    return decode_key(encode_bound(key))


def _first_secret(text: str) -> re.Match[str] | None:
    """Return what precedes the first secret in a value."""
    named = _SECRET_VALUE.search(text)
    key = next((one for one in _BEFORE_KEY.finditer(text) if _secret_spans(one[1])), None)
    return min(filter(None, (named, key)), key=re.Match.end, default=None)


def _split_secrets(key: Key, skip: int) -> list[str]:
    """Split a key after `skip` bytes. The parts at odd positions are secret."""
    data = encode_bound(key)
    skipped = decode_key(data[:skip])
    text = skipped + decode_key(data[skip:])
    parts, position = [], len(skipped)
    for start, end in _secret_spans(text):
        if end > position:
            hidden_from = max(start + _SHOWN_OF_SECRET, position)
            parts += [text[position:hidden_from], text[hidden_from:end]]
            position = end
    return [*parts, text[position:]]


def _secret_spans(text: str) -> list[tuple[int, int]]:
    if django := _DJANGO_SESSION.search(text):
        return [django.span(1)]
    marker = min(
        filter(None, (_WORD.search(text), session_in(text))), key=re.Match.end, default=None
    )
    if marker is None:
        return []
    # Long names consist of small letters and dates. Random text has other digits, or capitals.
    runs = _RANDOM.finditer(text, marker.end())
    return [run.span() for run in runs if re.search("[0-9A-Z]", _DATE.sub("", run[0]))]


def _refer(secret: str) -> str:
    reference = blake2s(secret.encode(), key=_salt, digest_size=8).hexdigest()
    _references.pop(reference, None)
    _references[reference] = secret
    if len(_references) > _MAX_REFERENCES:
        del _references[next(iter(_references))]
    return f"\\*{reference}"


FILTERS: Final[dict[str, Callable[..., str]]] = {
    function.__name__: function
    for function in (show, label, address, hidden_part, preview, until_secret, lines, one_line)
}
