"""Every field of the log has a feature level, because an older node stops at an unknown field."""

from collections.abc import Iterator
from typing import Any

from kvorum_node.machine import levels
from kvorumpb.v1.command_pb2 import CommandBatch, GroupConfiguration
from kvorumpb.v1.kv_pb2 import DeleteRequest, PutRequest

# The fields and enum values that each level has added. Never add one to a released level.
ADDED = {
    levels.BASIC: {
        "GroupConfiguration": "voters learners outgoing next_learners joining last_id",
        "Member": "id address",
        "CommandBatch": "format log_time_ms commands",
        "Command": "client_id sequence acknowledged transaction register_client sweep compaction"
        " verification verdict",
        "Sweep": "limit",
        "Compaction": "revision limit",
        "Verification": "format",
        "Verdict": "index hash corrupt",
        "Transaction": "checks operations otherwise",
        "KeyRange": "start end",
        "Check": "key revision exists version value unchanged_since range",
        "Operation": "get put delete add list delete_range touch rate_limit",
        "GetOperation": "key",
        "PutOperation": "key value ttl_ms metadata index_entries return_previous keep_ttl",
        "IndexEntry": "index value unique",
        "DeleteOperation": "key return_previous",
        "AddOperation": "key amount min max saturate ttl_ms",
        "ListOperation": "range limit reverse keys_only",
        "DeleteRangeOperation": "range limit",
        "TouchOperation": "key ttl_ms",
        "RateLimitOperation": "limits",
        "RateLimit": "key algorithm limit window_ms cost burst reset",
        "Algorithm": "SLIDING_LOG SLIDING_COUNTER GCRA",
    },
    levels.ACCESS: {"Command": "set_access", "SetAccess": "previous_version rules"},
    levels.NEGOTIATED: {"Command": "set_feature_level", "SetFeatureLevel": "level"},
    levels.NAMESPACES: {"Command": "set_catalogue", "SetCatalogue": "previous_version catalogue"},
    levels.KEY_LEASES: {
        "Command": "writable",
        "Prefixes": "prefixes",
        "Check": "created_revision lease comparison empty_as_absent",
        "Comparison": "NOT_EQUAL LESS GREATER",
        "Operation": "grant_lease renew_lease revoke_lease get_lease list_leases compact"
        " first_revision",
        "PutOperation": "lease keep_value keep_lease",
        "ListOperation": "count revision",
        "DeleteRangeOperation": "return_previous",
        "GrantLeaseOperation": "id ttl_ms",
        "RenewLeaseOperation": "id",
        "RevokeLeaseOperation": "id",
        "GetLeaseOperation": "id keys",
        "ListLeasesOperation": "after",
        "CompactOperation": "revision keep_changes",
    },
    levels.SHORT_SEARCHES: {"Command": "short_searches"},
    levels.STREAMS: {
        "Command": "guards_records",
        "PutOperation": "drop_index_entries",
        "Check": "fewer_than",
        "RateLimitOperation": "required",
        "RateLimit": "adjustment",
        "Adjustment": "id taken_at_ms taken amount",
        "Operation": "append",
        "AppendOperation": "prefix values ttl_ms max_length status",
        "Status": "WRITING ENDED",
    },
    levels.STREAM_EXPIRY: {"Command": "appends_set_expiry marks_writers", "Sweep": "streams_last"},
}
LEVELS = {
    f"{message}.{name}": level
    for level, messages in ADDED.items()
    for message, names in messages.items()
    for name in names.split()
}


def examples(message: Any) -> Iterator[tuple[list[str], Any]]:
    """For each field at any depth: the names on the way to it, and a message in which it is set."""
    for field in message.fields:
        for names, value in values_of(field):
            is_repeated = not field.has_presence and field.default_value == []
            content = {field.name: [value] if is_repeated else value}
            yield [f"{message.name}.{field.name}", *names], content


def values_of(field: Any) -> Iterator[tuple[list[str], Any]]:
    if field.message_type:
        yield [], {}
        yield from examples(field.message_type)
    elif field.enum_type:
        for value in field.enum_type.values[1:]:
            yield [f"{field.enum_type.name}.{value.name}"], value.number
    elif field.has_presence:
        yield [], field.default_value
    else:
        others = {field.TYPE_BYTES: b"a", field.TYPE_STRING: "a", field.TYPE_BOOL: True}
        yield [], others.get(field.type, 1)


def test_every_field_of_the_log_has_a_level() -> None:
    found = [*examples(CommandBatch.DESCRIPTOR), *examples(GroupConfiguration.DESCRIPTOR)]
    assert {name for names, _ in found for name in names} == set(LEVELS)
    assert max(ADDED) <= levels.SUPPORTED


def test_a_plain_write_has_only_options_that_every_peer_knows() -> None:
    """The leader checks the feature level only for transactions."""
    for request, operation in ((PutRequest, "PutOperation"), (DeleteRequest, "DeleteOperation")):
        for name in {*request.DESCRIPTOR.fields_by_name} - {"namespace", "origin"}:
            assert LEVELS[f"{operation}.{name}"] <= levels.OLDEST
