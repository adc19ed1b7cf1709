"""Times in a class that is defined after the model.

pydantic resolves such a class for the first object of the model. An index that was created earlier
has text for its times in 0.7.0. This stays so, because programs search this text by prefix, and
write times without a zone. An index of times would refuse both.
"""

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from kvorum.patterns.collection.compat.overlooked import is_unresolved
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.indexes import Schema

_logger: Final = logging.getLogger("kvorum.patterns")


class LaterClasses:
    """The indexed fields whose classes were unresolved when a collection first needed them."""

    def __init__(self, schema: Schema, model: Any) -> None:
        self._schema, self._model, self._paths = schema, model, set[str]()

    def look(self) -> None:
        paths = (path for index in self._schema.indexes.values() for path in index.fields or ())
        self._paths.update(path for path in paths if is_unresolved(self._model, path))

    def with_text(self, declared: Mapping[str, Definition]) -> dict[str, Definition]:
        """Return the indexes that have such a time, without its type."""
        changed = {}
        for name, own in declared.items():
            if own.json and own.keys == own.old_keys:  # With an alias, 0.7.0 writes times.
                given = Definition.of(self._schema.indexes[name])
                types = tuple(
                    explicit if kind == "time" and path in self._paths else kind
                    for path, kind, explicit in zip(
                        own.fields or (), own.types, given.types, strict=True
                    )
                )
                if types != own.types:
                    changed[name] = replace(own, types=types)
        return changed

    def warn(self, *names: str) -> None:
        for name in names:
            _logger.warning(
                "the index %r of %r compares times as text, because their class is defined after "
                "the model: add an index with type=datetime instead",
                name,
                self._schema.name,
            )
