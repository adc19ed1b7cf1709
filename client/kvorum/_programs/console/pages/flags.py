"""The page "Flags": the list of feature flags, and the rules of one flag.

The parameter `prefix` of every address is the name that a program passes to `FeatureFlags`. In a
partitioned namespace, it stands for the sets that patterns/pattern_search.py finds.
"""

from functools import partial
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum._programs.console import flag_form, text
from kvorum._programs.console.context import console_of, form_of, redirect, render, url, url_in
from kvorum._programs.console.pages.addresses import number_in
from kvorum.errors import Conflict, InvalidArgument, PermissionDenied, UnknownFlag
from kvorum.patterns import FeatureFlags, Flag
from kvorum.patterns.flags import text as flag_text
from kvorum.patterns.pattern_search import Place, find_flag_sets, is_foreign, usual_flag_set

DEFAULT_PREFIX: Final = "flag"
MAX_LISTED: Final = 200
MAX_READ: Final = 5_000
"""The list reads all records below its prefix for each refresh, and users can enter any prefix."""


class _Row(NamedTuple):
    name: str
    flag: Flag | None
    """None if the record is not a flag."""
    key: str
    partition: str
    """As in `Place`."""


async def show_list(request: Request) -> Response:
    return await _list_page(request)


async def show_flag(request: Request) -> Response:
    return await _flag_page(request, flag_form.Edits())


async def create(request: Request) -> Response:
    form = await form_of(request)
    given = form["name"].strip()
    if "foreign" not in form and await is_foreign(console_of(request).kv, _prefix(request)):
        return await _list_page(request, 400, given, "confirm that it belongs in this partition")
    try:
        name = text.parse_name(given)
        await (await _flags(request)).set(name, revision=0)
    except Conflict:
        return await _list_page(request, 409, given, f"the flag {given} exists already")
    except InvalidArgument as error:
        return await _list_page(request, 400, given, str(error))
    message = "The flag was created. Nobody gets it until you set a percentage or add users."
    return redirect(request, _link(request, "/flags/flag", name), message)


async def switch(request: Request) -> Response:
    """Enable or disable a flag.

    The form names the wanted state, so that a second click does not undo the first.
    """
    form, name = await form_of(request), _name(request)
    enabled, revision = form["enabled"] == "true", number_in(form, "revision")
    back = _link(request, "/flags/flag", name)

    def change(old: Flag) -> Flag:
        if old.enabled != enabled and old.revision != revision:
            raise Conflict("the flag has changed", check=0, key=name)
        return old.replace(enabled=enabled)

    try:
        flag = await (await _flags(request)).edit(name, change)
    except Conflict:
        message = "The flag was not switched, because another client has changed it."
        return redirect(request, back, message, "warn")
    state = f"on for {flag_text.audience(flag)}" if enabled else "off. Its rules are kept"
    if "list" in form:
        whole = console_of(request).namespace.partition("/")[0] if "whole" in form else ""
        back = _link(request, "/flags", namespace=whole)
    return redirect(request, back, text.one_line(f"{text.show(name)} is {state}.", characters=300))


async def save(request: Request) -> Response:
    edits, name = flag_form.Edits.read(await form_of(request)), _name(request)
    if not edits.values:
        return redirect(request, _link(request, "/flags/flag", name), "Nothing was edited.", "info")
    try:
        await (await _flags(request)).edit(name, edits.apply)
    except InvalidArgument as error:
        return await _flag_page(request, edits, str(error))
    return redirect(request, _link(request, "/flags/flag", name), "The rules were saved.")


async def delete(request: Request) -> Response:
    revision, name = number_in(await form_of(request), "revision"), _name(request)
    try:
        await (await _flags(request)).delete(name, revision=revision)
    except Conflict:
        message = "The flag was not deleted, because another client has changed it."
        return redirect(request, _link(request, "/flags/flag", name), message, "warn")
    return redirect(request, _link(request, "/flags"), f"{text.show(name)} was deleted.")


async def _list_page(
    request: Request, status: int = 200, name: str = "", error: str = ""
) -> Response:
    search = request.query_params.get("search", "").strip()
    usual = await usual_flag_set(console_of(request).kv, _prefix(request))
    rows: list[_Row] = []
    denied = ""
    try:
        for place in await find_flag_sets(console_of(request).kv, _prefix(request)):
            rows += await _read_rows(place)
    except PermissionDenied as refusal:  # the page still offers to select another prefix
        status, denied = 403, str(refusal)
    found = [row for row in rows if search.casefold() in row.name.casefold()]
    return _render(
        request,
        "flags.html",
        status=status,
        flags=found[:MAX_LISTED],
        found=len(found),
        usual=usual.name,
        is_foreign=await is_foreign(console_of(request).kv, _prefix(request)),
        search=search,
        denied=denied,
        new_name=name,
        error=error,
    )


async def _read_rows(place: Place) -> list[_Row]:
    prefix = f"{place.name}:"
    if not (await place.kv.list(prefix, limit=MAX_READ, keys_only=True)).complete:
        raise InvalidArgument(
            f"more than {MAX_READ:,} keys begin with {prefix}, which are too many for a list of"
            " flags: check the prefix, or use kvorum flag list"
        )
    return [
        _Row(name, flag if isinstance(flag, Flag) else None, prefix + name, place.partition)
        for name, flag in (await FeatureFlags(place.kv, place.name).read_all()).items()
    ]


async def _flag_page(request: Request, edits: flag_form.Edits, error: str = "") -> Response:
    """Render the page of one flag.

    After an error, the form keeps the edits. A conflict also shows the stored value.
    """
    name = _name(request)
    flag = await (await _flags(request)).get(name)
    if flag is None:
        raise UnknownFlag(f"there is no feature flag {name!r}", flag=name)
    stored, conflicts = flag_form.fields_of(flag), edits.conflicts(flag)
    # The name says something about the values of variants only. Other flags are just on or off.
    secret = text.secret_of(name if flag.variants else "", flag.encode())
    return _render(
        request,
        "flag.html",
        why_hidden="" if "reveal" in request.query_params or edits.values else secret,
        status=409 if conflicts else 400 if error else 200,
        flag=flag,
        is_editable=flag_form.fits(flag),
        stored=stored,
        fields={**stored, **edits.values},
        seen={field: flag_form.digest(value) for field, value in stored.items()},
        conflicts=conflicts,
        error=error,
        answer=_answer(request, flag),
    )


def _answer(request: Request, flag: Flag) -> dict[str, Any] | None:
    """The answer to "What does this user get?". None if it was not asked."""
    query = request.query_params
    if "user" not in query:
        return None
    attributes = filter(str.strip, query.get("attributes", "").splitlines())
    try:
        context = flag_text.parse_context(query["user"], attributes)
    except InvalidArgument as error:
        return {"error": str(error)}
    return {
        "user": context.user_id,
        "decision": flag.evaluate(context),
        "reasons": flag_text.reasons(flag, context),
    }


def _render(request: Request, template: str, **values: Any) -> Response:
    link = partial(_link, request)
    return render(request, template, prefix=_prefix(request), link=link, words=flag_text, **values)


def _link(request: Request, path: str, name: str = "", namespace: str = "") -> str:
    """Return the address of a page about flags, by default in the namespace of the request.

    Each address keeps the search, so that the user returns to the same list. Those of one flag also
    keep its secrets visible.
    """
    prefix, address = _prefix(request), partial(url_in, namespace) if namespace else url
    return address(
        path,
        prefix="" if prefix == DEFAULT_PREFIX else prefix,
        name=text.show(name),
        search=request.query_params.get("search", "").strip(),
        reveal=1 if name and "reveal" in request.query_params else None,
    )


async def _flags(request: Request) -> FeatureFlags:
    place = await usual_flag_set(console_of(request).kv, _prefix(request))
    return FeatureFlags(place.kv, place.name)


def _prefix(request: Request) -> str:
    return request.query_params.get("prefix", "").strip().removesuffix(":") or DEFAULT_PREFIX


def _name(request: Request) -> str:
    return text.parse_name(request.query_params.get("name", ""))


routes = [
    Route("/flags", show_list),
    Route("/flags/flag", show_flag),
    Route("/flags/create", create, methods=["POST"]),
    Route("/flags/switch", switch, methods=["POST"]),
    Route("/flags/save", save, methods=["POST"]),
    Route("/flags/delete", delete, methods=["POST"]),
]
