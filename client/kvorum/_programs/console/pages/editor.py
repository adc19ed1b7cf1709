"""The forms that create and edit a record.

Rule of this module: if a value is not saved, the answer is the form with the text of the user.
"""

import asyncio
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import Entry
from kvorum._programs.advice import for_pages
from kvorum._programs.console import formats, text
from kvorum._programs.console.context import (
    NAMESPACE_REPLACED,
    Form,
    console_of,
    is_of_earlier_namespace,
    read_form,
    redirect,
    render,
    url_in,
)
from kvorum._programs.console.pages.addresses import (
    key_in,
    number_in,
    record_url,
    require_writable,
    trail,
    ttl_in,
)
from kvorum._programs.console.pages.guards import home_if_foreign, require_home, require_ordinary
from kvorum._programs.console.records import values, versions
from kvorum._programs.console.records.differences import compare
from kvorum._programs.console.records.values import Format
from kvorum.errors import Conflict, InvalidArgument, KvorumError


async def new(request: Request) -> Response:
    require_writable(request)
    key = text.address(text.parse(request.query_params.get("key", "")))
    fields = {"key": key, "value": "", "format": Format.JSON, "ttl": ""}
    return _form(request, "record_new.html", fields)


async def create(request: Request) -> Response:
    form = await read_form(request)
    if is_of_earlier_namespace(form):
        problem = f"Nothing was saved. {NAMESPACE_REPLACED}"
        return _form(request, "record_new.html", form, 409, problem=problem)
    try:
        key, ttl = key_in(form), ttl_in(form)
        home = "" if "foreign" in form else await home_if_foreign(request, key)
        kv = console_of(request).kv.namespace(home) if home else console_of(request).kv
        require_ordinary(key, await versions.read_version(kv, key), ttl)
        await versions.put(kv, key, _value(form), ttl=ttl, exists=False)
    except Conflict:
        problem = "This key exists already. Choose another key, or edit the existing record."
        return _form(request, "record_new.html", form, 409, problem=problem)
    except KvorumError as error:
        return _form(request, "record_new.html", form, 400, problem=_problem(error))
    if home:
        address = url_in(home, "/record", key=text.address(key))
        return redirect(request, address, f"The key was created in {home}, which its hash selects.")
    return redirect(request, record_url(key), "The key was created.")


async def edit(request: Request) -> Response:
    require_writable(request)
    key = key_in(request.query_params)
    entry = await console_of(request).kv.get(key, type="bytes")
    if entry is None:
        raise HTTPException(404, "The key does not exist.")
    require_ordinary(key, entry)
    if len(entry.value) > values.MAX_EDITED_BYTES:
        limit = formats.size(values.MAX_EDITED_BYTES)
        raise HTTPException(400, f"The console edits values up to {limit}. Use kvorum put.")
    as_hex = request.query_params.get("view") == "hex"
    typed, chosen = await asyncio.to_thread(values.editable, entry.value, as_hex=as_hex)
    fields = {"value": typed, "format": chosen, "revision": entry.revision}
    return _edit_form(request, key, fields, has_index_entries=bool(entry.index_entries))


async def save(request: Request) -> Response:
    form, kv = await read_form(request), console_of(request).kv
    revision = number_in(form, "revision")
    try:
        key = key_in(form)
    except InvalidArgument as error:  # the link to a session is too old
        typed = {name: form[name] for name in ("key", "value", "format")}
        return _form(request, "record_new.html", {**typed, "ttl": ""}, 400, problem=_problem(error))
    try:
        value, ttl = _value(form), ttl_in(form)
        while True:
            current = await kv.get(key, type="bytes")
            if current is not None and current.value == value:
                return redirect(request, record_url(key), "The record has this value.", "info")
            if revision != (current.revision if current else 0) or is_of_earlier_namespace(form):
                return await _show_conflict(request, key, form, current)
            like = current or await versions.read_version(kv, key)
            require_ordinary(key, like, ttl)
            if current is None:
                await require_home(request, key, form)
            lost = ""
            try:
                if like is None:
                    await versions.put(kv, key, value, ttl=ttl, exists=False)
                elif current is None:
                    lost = await recreate(request, like, value, form)
                else:
                    await versions.replace(kv, like, value, revision=revision)
            except Conflict:
                continue  # the next read finds the other revision
            message = f"The value was saved.{lost}"
            return redirect(request, record_url(key), message, "warn" if lost else "good")
    except KvorumError as error:
        # The next form has the ID of the new namespace, and no record has the revision 0.
        fields = {**form, "revision": 0} if is_of_earlier_namespace(form) else form
        return _edit_form(request, key, fields, 400, problem=_problem(error))


async def recreate(request: Request, like: Entry[bytes], value: bytes, form: Form) -> str:
    """Create a deleted record again: with the TTL of the form, or else with its old expiry time."""
    kv, has_ttl = console_of(request).kv, form.get("ttl", "").strip()
    ttl = ttl_in(form) if has_ttl else await versions.remaining_ttl(kv, like)
    return await versions.recreate(kv, like, value, ttl=ttl)


async def _show_conflict(
    request: Request, key: bytes, form: Form, current: Entry[bytes] | None
) -> Response:
    """Show the form again with the new revision, so that the user can decide to overwrite it."""
    stored = b"" if current is None else current.value
    return _edit_form(
        request,
        key,
        {**form, "revision": 0 if current is None else current.revision},
        409,
        current=current,
        replaced=NAMESPACE_REPLACED if is_of_earlier_namespace(form) else "",
        conflict=await asyncio.to_thread(compare, stored, _value(form)),
    )


def _value(form: Form) -> bytes:
    if form["format"] not in list(Format):
        raise HTTPException(400, "The form has an unknown format.")
    return values.encode(form["value"], Format(form["format"]))


def _problem(error: KvorumError) -> str:
    outcome = "The value may have been saved" if error.maybe_applied else "Nothing was saved"
    return f"{outcome}: {text.one_line(for_pages(error), characters=500)}"


def _edit_form(
    request: Request, key: bytes, fields: Any, status: int = 200, **more: Any
) -> Response:
    return _form(request, "record_edit.html", fields, status, key=key, trail=trail(key), **more)


def _form(request: Request, template: str, fields: Any, status: int = 200, **more: Any) -> Response:
    return render(request, template, status=status, fields=fields, formats=list(Format), **more)


routes = [
    Route("/record/new", new),
    Route("/record/new", create, methods=["POST"]),
    Route("/record/edit", edit),
    Route("/record/edit", save, methods=["POST"]),
]
