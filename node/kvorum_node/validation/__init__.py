"""Validates requests before they are proposed, so that every entry in the log can be applied.

Rules:

- Validation does not read the store. Therefore, every node accepts and rejects the same requests.
- An error says what is wrong and how to correct it. It names the key, shortened if it is long.

    parts.py         keys, values, ranges and index entries, which are parts of many requests
    unset_fields.py  fields whose default would do harm if a generated client forgot them
    reads.py, writes.py, rate_limits.py, watches.py
"""

from kvorum_node.validation.parts import (
    SHOWN_CHARACTERS,
    shown,
    validate_index_name,
    validate_index_value,
    validate_key,
    validate_known,
    validate_namespace,
    validate_range,
    validate_value,
)
from kvorum_node.validation.rate_limits import validate_rate_limit
from kvorum_node.validation.reads import validate_get, validate_list, validate_page_size
from kvorum_node.validation.unset_fields import validate_fields_are_set
from kvorum_node.validation.watches import validate_begin_watch
from kvorum_node.validation.writes import (
    validate_client,
    validate_origin,
    validate_put,
    validate_transaction,
    validate_ttl,
)

__all__ = [
    "SHOWN_CHARACTERS",
    "shown",
    "validate_begin_watch",
    "validate_client",
    "validate_fields_are_set",
    "validate_get",
    "validate_index_name",
    "validate_index_value",
    "validate_key",
    "validate_known",
    "validate_list",
    "validate_namespace",
    "validate_origin",
    "validate_page_size",
    "validate_put",
    "validate_range",
    "validate_rate_limit",
    "validate_transaction",
    "validate_ttl",
    "validate_value",
]
