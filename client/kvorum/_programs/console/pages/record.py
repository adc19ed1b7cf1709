"""The page "Record": the value and the properties of one key, and its history."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import Entry
from kvorum._programs.advice import for_pages
from kvorum._programs.console import formats, text
from kvorum._programs.console.context import (
    CURRENT_LIST,
    Form,
    Link,
    console_of,
    form_of,
    redirect,
    render,
    url,
)
from kvorum._programs.console.pages import editor
from kvorum._programs.console.pages.addresses import (
    attachment,
    folder_of,
    key_in,
    keys_url,
    number_in,
    record_url,
    trail,
    ttl_in,
)
from kvorum._programs.console.pages.guards import (
    home_if_foreign,
    require_deletable,
    require_home,
    require_ordinary,
)
from kvorum._programs.console.records import indexes, values, versions
from kvorum._programs.console.records.pattern_keys import pattern_of
from kvorum.errors import Conflict, InvalidArgument
from kvorum.patterns.collection import StoredIndex

_OVERLAP_BYTES: Final = 1024
"""A secret at the beginning of a part of a value can have its name in the part before."""


async def show(request: Request) -> Response:
    return await _value_page(request, key_in(request.query_params))


async def history(request: Request) -> Response:
    return await _history_page(request, key_in(request.query_params))


async def _value_page(request: Request, key: bytes, status: int = 200, **more: Any) -> Response:
    query, kv = request.query_params, console_of(request).kv
    entry = await kv.get(key, type="bytes")
    if entry is None:
        last = await versions.read_version(kv, key)
        frame = await _frame(request, key, expires=bool(last.expires_at) if last else None)
        return render(request, "record_absent.html", status=404, **frame, **more)
    offset = number_in(query, "offset")
    display = await asyncio.to_thread(values.display, entry.value, query.get("view"), offset)
    known = await indexes.indexes_of(kv, key) if entry.index_entries else {}
    indexed = [(known.get(one.index) or StoredIndex(one.index), one) for one in entry.index_entries]
    shown = entry.value[max(display.offset - _OVERLAP_BYTES, 0) :]
    secret = await asyncio.to_thread(text.secret_of, key, entry.value, shown, entry.metadata)
    secret = secret or next(filter(None, (indexes.hidden(index) for index, _ in indexed)), "")
    return render(
        request,
        "record.html",
        status=status,
        entry=entry,
        ttl=entry.expires_at and await kv.ttl(key),
        display=display,
        indexed=[(one, indexes.show(index, str(one.value))) for index, one in indexed],
        metadata=values.display(entry.metadata) if entry.metadata else None,
        is_editable=len(entry.value) <= values.MAX_EDITED_BYTES,
        expiry=_expiry(entry),
        **await _frame(request, key, expires=entry.expires_at is not None, secret=secret),
        **more,
    )


async def _history_page(request: Request, key: bytes, status: int = 200, **more: Any) -> Response:
    kv, at = console_of(request).kv, number_in(request.query_params, "at") or None
    # This revision is read first, so that a restore cannot replace a value that was not shown.
    current, store_time = await versions.read_head(kv, key)
    found = await versions.read_versions(kv, key, at)
    last = found[0] if found and at is None else await versions.read_version(kv, key)
    expires_at = last.expires_at if last else None
    secret = next((version.secret for version in found if version.secret), "")
    return render(
        request,
        "record_history.html",
        status=status,
        current=current,
        left=None if current or not expires_at else (expires_at - store_time).total_seconds(),
        versions=found,
        at=at,
        **await _frame(request, key, expires=bool(expires_at) if last else None, secret=secret),
        **more,
    )


async def _frame(
    request: Request, key: bytes, *, expires: bool | None, secret: str = ""
) -> dict[str, Any]:
    """What record_frame.html needs. A secret is shown only if the user asks for it."""
    reveal = "1" if "reveal" in request.query_params else ""
    return {
        "key": key,
        "trail": trail(key),
        "reveal": reveal,
        "why_hidden": "" if reveal else text.secret_name(key) or secret,
        "pattern": pattern_of(key, expires=expires),
        "home": await home_if_foreign(request, key),
    }


def _refusal(form: Form, error: InvalidArgument) -> dict[str, Any]:
    """What a page needs to show an error of its form, together with the typed TTL."""
    return {"problem": for_pages(error), "refused": form}


def _expiry(entry: Entry[bytes]) -> str:
    return entry.expires_at.isoformat() if entry.expires_at else ""


async def download(request: Request) -> Response:
    key = key_in(request.query_params)
    entry = await console_of(request).kv.get(key, type="bytes")
    if entry is None:
        raise HTTPException(404, "The key does not exist.")
    return Response(
        entry.value, headers=attachment(key, ".bin"), media_type="application/octet-stream"
    )


async def delete(request: Request) -> Response:
    form = await form_of(request)
    key, kv = key_in(form), console_of(request).kv
    if entry := await kv.get(key, type="bytes"):
        require_deletable(entry)
    try:
        await kv.delete(key, revision=number_in(form, "revision"))
    except Conflict:
        message = "The record was not deleted, because it has changed in the meantime."
        return redirect(request, record_url(key), message, "warn")
    back = CURRENT_LIST.get() or keys_url(folder_of(key))
    link = Link("Open its history", url("/record/history", key=text.address(key)))
    return redirect(request, back, f"Deleted {text.label(key)}.", link=link)


async def change_ttl(request: Request) -> Response:
    """Set the TTL, or remove it if the form has none. The revision stays the same."""
    form, kv = await form_of(request), console_of(request).kv
    key = key_in(form)
    entry = await kv.get(key, type="bytes")
    try:
        ttl = ttl_in(form, is_required="ttl" in form)
        require_ordinary(key, entry, ttl)
    except InvalidArgument as error:
        return await _value_page(request, key, 400, **_refusal(form, error))
    # The store cannot check an expiry time, and the revision does not tell that it has changed.
    if entry is not None and _expiry(entry) == form["expiry"]:
        atomic = kv.atomic().check(key, revision=number_in(form, "revision"))
        with suppress(Conflict):
            await (atomic.persist(key) if ttl is None else atomic.touch(key, ttl)).commit()
            outcome = "removed" if ttl is None else f"set to {formats.duration(ttl)}"
            return redirect(request, record_url(key), f"The TTL was {outcome}.")
    message = "The TTL was not changed, because the record or its TTL has changed in the meantime."
    return redirect(request, record_url(key), message, "warn")


async def restore(request: Request) -> Response:
    """Write an earlier value. The record keeps the expiry time that it has, or has had last."""
    form, kv = await form_of(request), console_of(request).kv
    key = key_in(form)
    old = await versions.read_version(kv, key, number_in(form, "at") or None)
    last = await versions.read_version(kv, key)
    if old and last and old.revision == number_in(form, "restored"):
        lost = ""
        try:
            require_ordinary(key, last, ttl_in(form))
            if revision := number_in(form, "revision"):
                await versions.replace(kv, old, old.value, revision=revision)
            else:
                await require_home(request, key, form)
                like = replace(old, expires_at=last.expires_at)
                lost = await editor.recreate(request, like, old.value, form)
        except InvalidArgument as error:
            return await _history_page(request, key, 400, **_refusal(form, error))
        except Conflict:
            pass
        else:
            message = f"Restored revision {old.revision}.{lost}"
            return redirect(request, record_url(key), message, "warn" if lost else "good")
    message = "Nothing was restored, because the record or its history has changed in the meantime."
    return redirect(request, url("/record/history", key=text.address(key)), message, "warn")


routes = [
    Route("/record", show),
    Route("/record/download", download),
    Route("/record/history", history),
    Route("/record/delete", delete, methods=["POST"]),
    Route("/record/ttl", change_ttl, methods=["POST"]),
    Route("/record/restore", restore, methods=["POST"]),
    *editor.routes,
]
