"""Describes requests for the audit log, without values, metadata and secrets."""

import re
from collections.abc import Iterable
from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._base.protocol.operations import ON_LEASES, ON_REVISIONS
from kvorum._base.security.tokens import token_id, without_secrets
from kvorum_node.validation import shown
from kvorumpb.v1.access_pb2 import (
    AccessChange,
    AccessRole,
    AccessToken,
    ChangeAccessRequest,
    Permission,
)
from kvorumpb.v1.command_pb2 import KeyRange, Transaction
from kvorumpb.v1.kv_pb2 import Call
from kvorumpb.v1.namespace_pb2 import ChangeNamespacesRequest
from kvorumpb.v1.watch_pb2 import BeginWatch

type Fields = dict[str, Any]
"""A part of the JSON object of a line."""

_MAX_KEYS: Final = 20
"""How many keys of a transaction are logged."""

_MAX_NAME: Final = 80
_ID_CHARACTERS: Final = 12

_QUOTED: Final = re.compile(r"""(['"])((?:\\.|(?!\1)[^\\])*)\1""")
_BEGINNING: Final = re.compile(r"(?:[^:/]{0,20}[:/])?.{0,4}")

_LAST_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999. A Timestamp cannot be later."""


def shorten_keys(text: str) -> str:
    """Keep only the first part of each key in quotes, because the rest can be a session ID."""

    def shorten(quoted: re.Match[str]) -> str:
        quote, key = quoted.groups()
        kept = _BEGINNING.findall(key)[0]
        return quoted[0] if kept == key else f"{quote}{kept}{quote}…"

    return _QUOTED.sub(shorten, text)


def request_fields(request: Message) -> Fields:
    """Describe an administrative request."""
    if not isinstance(request, ChangeAccessRequest):
        values = {field.name: value for field, value in request.ListFields()}
        named = {"namespace": values.pop("namespace")[:_MAX_NAME]} if "namespace" in values else {}
        details = " ".join(str(value) for value in values.values() if isinstance(value, str | int))
        return {**named, "details": details} if details else named
    if steps := request.change.batch.changes:
        return {"batch": [*map(_access_fields, steps)]}
    return _access_fields(request.change)


def _access_fields(change: AccessChange) -> Fields:
    kind = change.WhichOneof("change") or "nothing"
    value = "" if kind == "batch" else getattr(change, kind, "")
    if revoked := change.revoke_token.strip():  # It may be a token, or a part of one.
        value = token_id(revoked) or revoked[:_ID_CHARACTERS]
    fields: Fields = {"details": without_secrets(f"{kind} {getattr(value, 'name', value)}")}
    match kind:
        case "put_role":
            fields["granted"] = _permissions(change.put_role)
            if change.only_namespace not in ("", DEFAULT):
                fields["namespace"] = change.only_namespace[:_MAX_NAME]
        case "put_user":
            fields["granted"] = {"roles": [*change.put_user.roles]}
        case "add_tokens":
            fields["tokens"] = [_token(token) for token in change.add_tokens.tokens]
    return fields


def namespace_fields(request: ChangeNamespacesRequest) -> Fields:
    """Describe a change of the namespaces."""
    kind = request.WhichOneof("change") or "nothing"
    change = getattr(request, kind, None)
    if kind == "recover":
        source = "empty" if request.recover.empty else request.recover.node[:_MAX_NAME]
        return {"namespace": f"@{request.recover.group}", "details": f"recover {source}"}
    if not hasattr(change, "name"):
        return {"details": kind if change is None else f"{kind} {change}"}
    name = getattr(change, "name")[:_MAX_NAME]  # noqa: B009 - the type depends on the kind
    fields: Fields = {"namespace": name, "details": f"{kind} {name}"}
    given = request.create.settings if kind == "create" else request.set.settings
    settings = {field.name: value for field, value in given.ListFields()}
    if request.create.partitions:
        settings["partitions"] = request.create.partitions
    return {**fields, "settings": settings} if settings else fields


def _permissions(role: AccessRole) -> Fields:
    def granted_in(*names: str) -> Fields:
        return {
            word: [
                grant.prefix.decode(errors="backslashreplace")
                for grant in role.permissions
                if grant.level == level and grant.namespace in names
            ]
            for word, level in (("read", Permission.READ), ("write", Permission.WRITE))
        }

    fields = {**granted_in("", DEFAULT), "administrator": role.administrator}
    if others := sorted({grant.namespace for grant in role.permissions} - {"", DEFAULT}):
        fields["namespaces"] = {name[:_MAX_NAME]: granted_in(name) for name in others}
    return fields


def _token(token: AccessToken) -> Fields:
    expires = Timestamp()
    expires.FromMilliseconds(min(max(token.expire_time_ms, 0), _LAST_TIME_MS))
    return {
        "id": without_secrets(token.id),
        "expires": expires.ToJsonString() if token.expire_time_ms > 0 else None,
    }


def watch_fields(begin: BeginWatch) -> Fields:
    """Describe the keys and the history that a watch reads."""
    match begin.WhichOneof("selection"):
        case "key":
            keys = shown(begin.key)
        case "prefix":
            keys = f"{shown(begin.prefix)}*"
        case _:
            keys = _range(begin.range)
    fields: Fields = {"keys": [keys]}
    if begin.HasField("after_revision"):
        fields["after_revision"] = begin.after_revision
    return fields


def call_keys(call: Call) -> Iterable[str]:
    """Return the keys and ranges of the call."""
    match call.WhichOneof("request"):
        case "get":
            yield shown(call.get.key)
        case "put":
            yield shown(call.put.key)
        case "delete":
            yield shown(call.delete.key)
        case "list":
            selection = call.list.WhichOneof("selection")
            if selection == "prefix":
                yield f"{shown(call.list.prefix)}*"
            elif selection == "index":
                yield f"index {call.list.index.index!r}"
            else:
                yield _range(call.list.range)
        case "txn":
            yield from _transaction_keys(call.txn.transaction)


def _transaction_keys(transaction: Transaction) -> Iterable[str]:
    operations = [*transaction.operations, *transaction.otherwise]
    for count, operation in enumerate(operations):
        if count == _MAX_KEYS:
            yield f"and {len(operations) - count} more"
            return
        kind = operation.WhichOneof("operation")
        if kind is None:
            continue
        asked = getattr(operation, kind)
        if kind == "rate_limit":
            yield from (f"{kind} {shown(limit.key)}" for limit in asked.limits)
        elif kind in ("list", "delete_range"):
            yield f"{kind} {_range(asked.range)}"
        elif kind == "append":
            yield f"{kind} {shown(asked.prefix)}"
        elif kind in ON_REVISIONS:
            yield f"{kind} {asked.revision}" if kind == "compact" else kind
        elif kind in ON_LEASES:
            yield kind if kind == "list_leases" else f"{kind} {asked.id}"
        else:
            yield f"{kind} {shown(asked.key)}"


def _range(keys: KeyRange) -> str:
    return f"{shown(keys.start)} to {shown(keys.end) if keys.end else 'the end'}"
