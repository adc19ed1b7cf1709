"""A forked child continues with the store of its parent (docs/reference/process.md)."""

import pytest

from tests.conformance.helpers import A, value_of
from tests.conformance.stores import Store
from tests.support.platforms import needs_unix
from tests.support.programs import run_program

PROGRAM = """
import asyncio, contextlib, kvorum
from tools.support.port_forwards import unreachable

kind, namespace, api, name, *others = os.environ["CHOICES"].split()
resources = contextlib.ExitStack()
resources.enter_context(unreachable(others, silently=False))
if kind in ("owner", "heir"):
    target += "-forked"
first_owner = kvorum.open_sync(target) if kind == "heir" else None

run = asyncio.run if api == "async" else lambda result: result
root = (kvorum.open if api == "async" else kvorum.open_sync)(target, timeout=30)
if namespace != "default" and kind in ("memory", "owner", "heir"):
    run(root.namespaces.create(name, partitions=4 if namespace == "partitioned" else 0))
kv = root if namespace == "default" else root.namespace(name)
run(kv.put("{t}a", 5))
if first_owner:
    first_owner.close()
for _ in range(64):
    run(kv.get("{t}a"))

def child():
    return run(kv.add("{t}a")), [entry.value for entry in run(kv.list())]

forked(child)
print("parent", run(kv.add("{t}a")), run(kv.get("{t}a")).value)
run(root.close())
"""


@pytest.mark.slow
@needs_unix("fork")
async def test_parent_and_child_continue(store: Store) -> None:
    """The program has its own process, because gRPC does not survive a fork of pytest."""
    kind, namespace, _ = store.combination
    nodes = (await store.root.namespaces.overview()).nodes if kind == "follower" else ()
    others = [node.address for node in nodes if not store.target.endswith(node.address)]
    choices = " ".join([*store.combination, store.kv.namespace_name, *others])
    child, parent = run_program(PROGRAM, store.target, CHOICES=choices)
    if kind != "memory":
        assert (child, parent) == ("child (6, [6])", "parent 7 7")
    else:  # The child has a new store, which lacks the namespaces of the parent.
        expected = "child (1, [1])" if namespace == "default" else "child NamespaceNotFound"
        assert (child[: len(expected)], parent) == (expected, "parent 6 6")
    if kind in ("guest", "cluster", "follower"):
        assert await value_of(store.kv, A) == 7
