"""The page that deletes a prefix, after it has shown what this means."""

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum._programs.advice import for_pages
from kvorum._programs.console import text
from kvorum._programs.console.context import console_of, form_of, redirect, render, url
from kvorum._programs.console.formats import counted
from kvorum._programs.console.pages.addresses import keys_url, require_writable, revisions_in, trail
from kvorum._programs.console.records import deletion
from kvorum.errors import InvalidArgument, KvorumError


async def confirm(request: Request) -> Response:
    require_writable(request)
    prefix = _prefix(request.query_params.get("prefix", ""))
    plan = await deletion.plan(await console_of(request).kv.partitions(), prefix)
    return render(request, "keys_delete.html", prefix=prefix, trail=trail(prefix), plan=plan)


async def delete(request: Request) -> Response:
    form, partitions = await form_of(request), await console_of(request).kv.partitions()
    prefix, revisions = _prefix(form["prefix"]), revisions_in(form, "revisions")
    if len(revisions) != len(partitions):
        raise HTTPException(400, "The form needs one revision for each partition.")
    again = url("/keys/delete", prefix=form["prefix"])
    deleted = kept = 0
    try:
        for kv, revision in zip(partitions, revisions, strict=True):
            async for confirmed, newer in deletion.delete(kv, prefix, revision):
                deleted, kept = deleted + confirmed, kept + newer
    except KvorumError as error:
        if not deleted:
            raise
        message = f"The deletion has stopped after {counted(deleted, 'key')}: {for_pages(error)}"
        return redirect(request, again, message, "bad")
    message = f"Deleted {counted(deleted, 'key')}."
    if kept:
        message += f" Kept {counted(kept, 'key')} that a client has written in the meantime."
        return redirect(request, again, message, "warn")
    return redirect(request, keys_url(prefix), message)


def _prefix(given: str) -> bytes:
    if not given:
        raise InvalidArgument("an empty prefix would delete every key: give a longer one")
    return text.parse(given)


routes = [Route("/keys/delete", confirm), Route("/keys/delete", delete, methods=["POST"])]
