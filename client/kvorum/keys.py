"""Functions for hierarchical keys that sort like the values in them.

    build("user", "123", "profile")        user:123:profile
    build("event", 42, now)                event:b42:20261125T190000.000000Z
    ordered("Rome", 41)                    as an index value: sorts by city, then by age

The parts of a key are separated by colons. Pass text from outside, such as an e-mail address or a
URL, through `escape`: otherwise a colon in it would separate two parts. These functions do not
access a store.
"""

from datetime import UTC, datetime
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument

SEPARATOR: Final = ":"

Part = str | int | datetime
"""A part of a key: text, an integer, or a datetime with a time zone."""

_ESCAPES: Final = {"%": "%25", ":": "%3A", "\0": "%00"}
_ESCAPE: Final = str.maketrans(_ESCAPES)

_MAX_DIGITS: Final = len(str(limits.MAX_INTEGER))
_COMPLEMENT: Final = str.maketrans("0123456789", "9876543210")
_PLAIN_TIME: Final = str.maketrans("", "", "-:")


def build(*parts: Part) -> str:
    """Return the key with these parts. Integers and times sort by their value.

    Raises `InvalidArgument` if there are no parts, if a part is empty, if text contains a colon, a
    percent sign or NUL and was not escaped, if an integer needs more than 64 bits, or if a datetime
    has no time zone.
    """
    if not parts:
        raise InvalidArgument("a key has at least one part")
    return SEPARATOR.join(map(_part, parts))


def prefix(*parts: Part) -> str:
    """Return the prefix of all keys below these parts, as for `list`. Raises like `build`."""
    return build(*parts) + SEPARATOR


def parse(key: str) -> tuple[str, ...]:
    """Return the parts of a key as unescaped text. Raises `InvalidArgument` if a part is empty."""
    parts = tuple(map(unescape, key.split(SEPARATOR)))
    if not all(parts):
        raise InvalidArgument(f"the key {key!r} has an empty part")
    return parts


def escape(text: str) -> str:
    """Return any text as a part of a key. Raises `InvalidArgument` if the text is empty.

    Colons, percent signs and NUL are percent-encoded, as in URLs. Other characters do not change.
    """
    if not _is_text(text):
        if text == "":
            raise InvalidArgument("a part of a key cannot be empty")
        raise InvalidArgument(f"a part of a key must be str, not {_shown(text)}: use str()")
    return text.translate(_ESCAPE)


def below(prefix: str, text: str) -> str:
    """Return the key for any text below a prefix. Raises `InvalidArgument` if it is not a str.

    Text from outside may not fit into a key: it can be empty, too long, or contain a lone
    surrogate. In these cases, the key contains the SHA-256 hash of the text, in a form that no
    other text can have.
    """
    try:
        key = prefix + escape(text)
        if len(key.encode("utf-8", "surrogateescape")) <= limits.MAX_KEY_BYTES:
            return key
    except InvalidArgument, UnicodeEncodeError:
        if not _is_str(text):
            raise
    from hashlib import sha256  # noqa: PLC0415 - it would slow down `import kvorum` by a tenth

    return f"{prefix}%{sha256(text.encode('utf-8', 'surrogatepass')).hexdigest()}"


def unescape(part: str) -> str:
    """Return the text that was passed to `escape`."""
    if "%" in part:
        for text, written in reversed(_ESCAPES.items()):
            part = part.replace(written, text)
    return part


def check_name(name: str, what: str) -> str:
    """Return a name that the program has chosen, if it is valid.

    Raises `InvalidArgument` if the name is empty, or contains a colon, a percent sign or NUL. The
    message begins with `what`.
    """
    if not _is_text(name):
        raise InvalidArgument(f"the name of {what} must be text that is not empty, not {name!r}")
    for character in _ESCAPES:
        if character in name:
            raise InvalidArgument(f"{what} cannot be named {name!r}: {character!r} is not allowed")
    return name


def integer(number: int) -> str:
    """Return an int64 as text that sorts by value. Raises `InvalidArgument` for other arguments.

    The first letter encodes the sign and the number of digits: a7 (7), b12 (12). The digits of
    negative numbers are replaced by their nines' complement: Z2 (-7), Y87 (-12).
    """
    if not _is_integer(number):
        raise InvalidArgument(f"expected an integer, not {_shown(number)}")
    if not limits.MIN_INTEGER <= number <= limits.MAX_INTEGER:
        raise InvalidArgument(f"{number} is outside the range of int64")
    digits = str(abs(number))
    if number >= 0:
        return chr(ord("a") + len(digits) - 1) + digits
    return chr(ord("Z") - len(digits) + 1) + digits.translate(_COMPLEMENT)


def parse_integer(text: str) -> int:
    """Return the integer that was passed to `integer`. Raises `InvalidArgument` for other text."""
    digits = text[1:]
    if len(digits) <= _MAX_DIGITS and digits.isascii() and digits.isdecimal():
        number = int(digits) if text[0].islower() else -int(digits.translate(_COMPLEMENT))
        if limits.MIN_INTEGER <= number <= limits.MAX_INTEGER and integer(number) == text:
            return number
    raise InvalidArgument(f"{text!r} was not created by keys.integer")


def time(moment: datetime) -> str:
    """Return a datetime as text that sorts by time: in UTC, with microseconds, without colons.

    Raises `InvalidArgument` if the datetime has no time zone, or is not within the years 1 to 9999
    in UTC.
    """
    if not _is_aware(moment):
        raise InvalidArgument(f"expected a datetime with a time zone, not {_shown(moment)}")
    try:
        utc = moment.astimezone(UTC).replace(tzinfo=None)
    except OverflowError:
        raise InvalidArgument(f"{moment} is outside the years 1 to 9999 in UTC") from None
    return utc.isoformat(timespec="microseconds").translate(_PLAIN_TIME) + "Z"


def parse_time(text: str) -> datetime:
    """Return the argument of `time`, in UTC. Raises `InvalidArgument` for other text."""
    try:
        moment = datetime.strptime(text, "%Y%m%dT%H%M%S.%fZ").replace(tzinfo=UTC)
    except ValueError:
        raise InvalidArgument(f"{text!r} was not created by keys.time") from None
    if time(moment) != text:
        raise InvalidArgument(f"{text!r} was not created by keys.time")
    return moment


def ordered(*values: str | int | datetime) -> str:
    """Return several values as one text that sorts like their tuple, for use as an index value.

    The values can contain any text, unlike parts of a key. The result is not meant to be parsed.
    Values at the same position should have the same type: integers sort before times, and both
    before text.
    """
    if not values:
        raise InvalidArgument("ordered() needs at least one value")
    return "".join(map(_ordered, values))


def _part(part: Part) -> str:
    match part:
        case str():
            return _clean(part)
        case datetime():
            return time(part)
        case _:
            return integer(part)


def _clean(part: str) -> str:
    if not part:
        raise InvalidArgument("a part of a key cannot be empty")
    if part != escape(unescape(part)):
        raise InvalidArgument(
            f"the part {part!r} of a key contains a colon, a percent sign or NUL: use escape()"
        )
    return part


def _ordered(value: str | int | datetime) -> str:
    # NUL ends a value, so that the shorter one of two texts sorts first, whatever follows it.
    if isinstance(value, str):
        return "s" + value.replace("\0", "\0\xff") + "\0"
    return "d" + time(value) if isinstance(value, datetime) else "c" + integer(value)


# These functions accept any object, because callers may not use a type checker.


def _is_text(given: object) -> bool:
    return isinstance(given, str) and given != ""


def _is_str(given: object) -> bool:
    return isinstance(given, str)


def _is_integer(given: object) -> bool:
    return isinstance(given, int) and not isinstance(given, bool)


def _shown(given: object) -> str:
    """Return how an error message shows a wrong argument, without values that could be secret."""
    if isinstance(given, str | datetime):
        return repr(given)
    return given.__class__.__name__


def _is_aware(given: object) -> bool:
    return isinstance(given, datetime) and given.utcoffset() is not None
