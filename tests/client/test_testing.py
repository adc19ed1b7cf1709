"""The pytest plugin. Each test runs another pytest with the tests of a program."""

import pytest

from tests.support.pages import blocks_of

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]

SUITE = """
import pytest
import kvorum

async def test_a_store_is_empty(kv):
    assert (await kv.list()).entries == ()
    await kv.put("a", 1)
    await kv.namespaces.create("shop")

async def test_and_so_is_the_next_one(kv):
    assert (await kv.list()).entries == ()
    assert isinstance(kv, kvorum.KV)

def test_without_a_loop(sync_kv):
    assert sync_kv.get("a") is None
    sync_kv.put("a", 1)
    sync_kv.namespaces.create("shop")
    assert sync_kv.namespace("shop").put("a", 1) == 1
"""


@pytest.fixture(autouse=True)
def _fewer_plugins(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading these takes longer than the tests. `pytester` would delete the variable."""
    unused = ("hypothesispytest", "pytest_cov", "xdist", "xdist.looponfail")
    monkeypatch.setenv("PYTEST_ADDOPTS", " ".join(f"-p no:{name}" for name in unused))


@pytest.fixture
def suite(pytester: pytest.Pytester) -> pytest.Pytester:
    pytester.makeini("[pytest]\nasyncio_mode = auto\n")
    pytester.makepyfile(SUITE)
    return pytester


@pytest.mark.parametrize("target", ["memory", pytest.param("directory", marks=pytest.mark.slow)])
def test_stores_are_empty_and_the_tests_of_the_manual_pass(
    suite: pytest.Pytester, target: str
) -> None:
    suite.makepyfile(test_manual="\n".join(blocks_of("docs/testing.md")))
    result = suite.runpytest_subprocess(f"--kvorum-target={target}")
    refused = 0 if target == "memory" else 4  # These tests move the time.
    result.assert_outcomes(passed=3 + 8 - refused, failed=refused)


@pytest.mark.slow
def test_a_store_serves_every_loop_scope(pytester: pytest.Pytester) -> None:
    pytester.makeini(
        "[pytest]\nasyncio_mode = auto\nasyncio_default_fixture_loop_scope = session\n"
    )
    pytester.makepyfile(
        """
import pytest
import pytest_asyncio

@pytest.fixture
async def filled(kv):
    await kv.put("a", 1)
    return kv

@pytest_asyncio.fixture(loop_scope="module")
async def watch(filled):
    async with filled.watch() as watch:
        yield watch

@pytest.mark.parametrize("again", range(2))
@pytest.mark.asyncio(loop_scope="function")
async def test_function(filled, watch, again):
    await filled.put("b", 2)
    assert (await anext(watch)).key == "b"

@pytest.mark.asyncio(loop_scope="module")
async def test_module(filled, watch):
    assert (await filled.get("a")).value == 1

@pytest.mark.asyncio(loop_scope="session")
async def test_session(filled):
    assert (await filled.get("a")).value == 1

class TestClass:
    @pytest.mark.asyncio(loop_scope="class")
    async def test_class(self, filled):
        assert (await filled.get("a")).value == 1
"""
    )
    ran = pytester.runpytest_subprocess("-W", "error")
    ran.assert_outcomes(passed=5)


@pytest.mark.slow
@pytest.mark.cluster
def test_the_same_tests_run_on_a_real_cluster(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        test_harm="""
import asyncio

async def test_a_leader_may_die(kv, kvorum_cluster):
    leader = kvorum_cluster.leader()
    await asyncio.to_thread(kvorum_cluster.kill, leader)
    await kv.put("a", 1)

def test_it_is_whole_again(sync_kv, kvorum_cluster):
    assert kvorum_cluster.leader() in kvorum_cluster.nodes
    assert len(kvorum_cluster.nodes) == 3
    assert sync_kv.get("a") is None
"""
    )
    ran = suite.runpytest_subprocess("--kvorum-target=cluster")
    ran.assert_outcomes(passed=5)


def test_an_unknown_target_is_refused(pytester: pytest.Pytester) -> None:
    with pytest.raises(pytest.UsageError, match="invalid choice: 'moon'"):
        pytester.parseconfig("--kvorum-target=moon")


def test_an_error_names_the_missing_package(suite: pytest.Pytester) -> None:
    suite.makeconftest(
        """
import sys

sys.modules["psutil"] = None
"""
    )
    suite.makepyfile("def test_cluster(kvorum_cluster): pass")
    ran = suite.runpytest_subprocess()
    ran.assert_outcomes(errors=1)
    ran.stdout.fnmatch_lines(["*kvorum_cluster needs the node*pip install '.[[]node]'*"])
