"""`kvorum collection check`."""

import json

from kvorum.patterns import sync
from tests.support.command_line import kvorum

PAIR = {"fields": ["a", "b"], "json": [{"key": "a"}, {"key": "b"}], "complete": True}
NESTED = {"fields": ["a.n"], "json": [{"key": "a.n"}], "complete": True}


def test_check_lists_the_older_indexes_of_all_namespaces_until_reindex(place):
    place.kv.namespaces.create("older", partitions=2)
    spread = place.kv.namespace("older")
    indexes = {"pair": sync.Index(("a", "b")), "nested": sync.Index("a.n")}
    sync.Collection(spread, "{new}", indexes=indexes).put(1, {})
    spread.put("collection:{new}:progress", "no catalog")
    spread.put("collection:{model}", {"indexes": {"pair": PAIR | {"not_null": True}}})
    catalog = {"pair": PAIR, "pair@witness": PAIR, "nested": NESTED}
    spread.put("collection:{old}", {"indexes": catalog})

    ran = kvorum("collection", "check", "--json", "--target", place.target)
    found = [one for one in json.loads(ran.out)["indexes"] if one["namespace"] == "older"]
    assert ran.status == 1
    assert [(one["collection"], one["index"]) for one in found] == [
        ("{old}", "pair"),
        ("{old}", "nested"),
    ]
    ran = place("collection", "check", "--namespace", "older")
    assert "older: the index 'pair' of '{old}' has an older form" in ran.out

    sync.Collection(spread, "{old}", indexes=indexes).reindex()
    ran = place("collection", "check", "--namespace", "older")
    assert (ran.status, ran.out) == (0, "")
    place.kv.namespaces.drop("older")
