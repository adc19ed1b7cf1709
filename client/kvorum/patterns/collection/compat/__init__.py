"""Keeps the catalogs and the programs of earlier versions working.

Rules of this package:

- It is closed. Add no further imitation of an earlier version.
- Other modules use only the names that this file exports.

Modules, by the step that needs them:

    declare an index    models.py         adapts a definition to what earlier versions derive
                        overlooked.py     the types and aliases that they have not declared
    create an index     later_classes.py, serializers.py    the types that it omits for 0.7.0
    write a record      legacy.py         indexes whose stored definition is not enough
    search              searches.py       checks a page if the model has other types than the index
                        ordering.py       refuses numbers that would have a wrong order
"""

from kvorum.patterns.collection.compat.later_classes import LaterClasses
from kvorum.patterns.collection.compat.legacy import resolve, with_overlooked_times
from kvorum.patterns.collection.compat.models import needs_model, with_formats, with_released_view
from kvorum.patterns.collection.compat.ordering import check_types
from kvorum.patterns.collection.compat.overlooked import sees_time
from kvorum.patterns.collection.compat.searches import check_found, needs_deferred_type
from kvorum.patterns.collection.compat.serializers import (
    with_deferred_types,
    with_types_for,
    without_unseen_types,
)

__all__ = [
    "LaterClasses",
    "check_found",
    "check_types",
    "needs_deferred_type",
    "needs_model",
    "resolve",
    "sees_time",
    "with_deferred_types",
    "with_formats",
    "with_overlooked_times",
    "with_released_view",
    "with_types_for",
    "without_unseen_types",
]
