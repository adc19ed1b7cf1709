"""Programs in which a tracing library has replaced the functions of gRPC."""

import ast
from pathlib import Path

import pytest

from tests.support.programs import run_program
from tests.support.sources import CLIENT, NODE, sources, tree_of

pytestmark = pytest.mark.slow


def test_an_owner_and_its_guest_use_no_replaced_function(tmp_path: Path) -> None:
    """Like OpenTelemetry, the program marks only the blocking function as a wrapper."""
    program = """
import functools, grpc.aio

def replaced(*args, **kwargs):
    print("a replaced function was called", flush=True)
    os._exit(0)

grpc.aio.server = grpc.aio.insecure_channel = lambda *args, **kwargs: replaced()
grpc.insecure_channel = functools.wraps(grpc.insecure_channel)(replaced)

import kvorum
with kvorum.open_sync(target, timeout=60), kvorum.open_sync(target, timeout=60) as guest:
    print([guest.add("n") for _ in range(50)][-1])
"""
    assert run_program(program, tmp_path) == ["50"]


def test_nodes_and_the_gateway_use_no_function_that_is_replaced() -> None:
    replaced = {"grpc.aio.server", "grpc.aio.insecure_channel", "grpc.aio.secure_channel"}
    users = {
        path.name
        for path in sources(CLIENT, NODE)
        if any(name in path.read_text(encoding="utf-8") for name in replaced)
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.Attribute) and ast.unparse(node) in replaced
    }
    assert users == {"uninstrumented.py"}
