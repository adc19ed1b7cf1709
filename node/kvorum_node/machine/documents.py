"""The access rules and the namespace map of a state. Each of them is one row in META.

The state machine only stores them. kvorum_node/access and kvorum_node/namespaces interpret them.
"""

from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.layout import Space
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.namespace_pb2 import Catalogue


class Document:
    """A serialized message with a version. Empty if none was ever written."""

    def __init__(self, engine: Engine, key: bytes, kind: type[AccessRules | Catalogue]) -> None:
        self.data = engine.get(Family.META, key) or b""
        self._key = key
        self._kind = kind
        self._version = kind.FromString(self.data).version
        self._changed = False

    def replace(self, previous_version: int, data: bytes) -> bool:
        """Replace the message. Returns False if it has changed since the command was created."""
        if previous_version != self._version:
            return False
        self.data = data
        self._version = self._kind.FromString(data).version
        self._changed = True
        return True

    def save(self, batch: Batch) -> bool:
        """Write the message if it has changed since the last call. Returns whether it has."""
        if not self._changed:
            return False
        batch.put(Family.META, self._key, self.data)
        self._changed = False
        return True


class Documents:
    def __init__(self, engine: Engine, space: Space) -> None:
        self.rules = Document(engine, layout.meta_key(space, layout.META_ACCESS), AccessRules)
        self.namespace_map = Document(
            engine, layout.meta_key(space, layout.META_CATALOGUE), Catalogue
        )

    def save(self, batch: Batch) -> bool:
        """Write those that have changed since the last call. Returns whether there were any."""
        return self.rules.save(batch) | self.namespace_map.save(batch)
