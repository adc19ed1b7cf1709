"""`kvorum usage` names the keys whose records or history use the space."""

import json
from random import Random

import pytest

from kvorum import InvalidCursor, QuotaExceeded, RateLimit, open_sync
from kvorum.limits import MIB
from kvorum_node.machine import Machine
from kvorum_node.storage.layout import STATE_GROUP
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.kv_pb2 import KeySize, ListRequest, ListResponse
from tests.support.command_line import Store


def test_sizes_add_up_over_pages_and_partitions(place) -> None:
    kv = place.kv
    for _ in range(13):
        kv.put("du:config:all", bytes(200_000), type="bytes")
    for number in range(300):
        kv.put(f"du:shop/cart:{number}", bytes(1000), type="bytes")
    kv.put(b"du:{gone}\0\xff\x1b[b]", bytes(50_000), type="bytes")
    kv.delete(b"du:{gone}\0\xff\x1b[b]")
    kv.rate_limit(RateLimit("du:limit", 5, 3600))
    kv.put("du;", "outside")

    found = json.loads(place("usage", "du:", "--top", "2", "--json").out)
    total, [carts], [config, gone] = found["total"], found["prefixes"], found["keys"]
    assert (total["live_keys"], total["old_versions"]) == (302, 13)
    assert (carts["name"], carts["live_keys"]) == ("du:shop/cart:", 300)
    assert (config["name"], config["old_versions"]) == ("du:config:all", 12)
    sizes = [one[part] for one in (config, gone) for part in ("live_bytes", "history_bytes")]
    assert sizes == pytest.approx([200_000, 2_400_000, 0, 50_000], rel=0.01)
    assert kv.usage("du:{gone}").total.history_bytes == gone["history_bytes"]
    assert r'"du:{gone}\u0000\udcff\u001b[b]"' in place("usage", "du:").out


def test_the_command_in_the_error_of_a_full_quota_names_the_key(tmp_path) -> None:
    store = Store(tmp_path / "data")
    with open_sync(store.target) as kv:
        app = kv.namespace(kv.namespaces.create("app", history=600, quota=2 * MIB).name)
        with pytest.raises(QuotaExceeded, match="`kvorum usage --namespace app`"):
            all(app.put("hot", Random(n).randbytes(200_000), type="bytes") for n in range(100))
        ran = store("usage", "--namespace", "app")
    assert (ran.out.split()[-1], "is history" in ran.err) == ("hot", True)


@pytest.mark.parametrize("token", [b"a".hex(), b"c".hex(), "nonsense"])
def test_a_page_token_cannot_leave_the_permitted_prefix(token: str) -> None:
    request = ListRequest(prefix=b"b", sizes=KeySize.RECORDS, page_token=token)
    with pytest.raises(InvalidCursor):
        Machine(MemoryEngine(), STATE_GROUP).list_sizes(request, ListResponse())
