"""Runs every scenario of store/ and patterns/ with every combination of choices.

A scenario is an async function whose name begins with `test_`. It asks for its arguments by name:

    kv      an empty store. All scenarios of a combination share it.
    store   the `Store` of `kv`, which also has the combination and the target.
    own     another `Store`, which the scenario may close, and whose namespace it may drop.

All scenarios are in this one test file, so that one worker runs them and starts the servers once.
"""

import asyncio
import inspect
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tests.conformance import stores
from tests.conformance.combinations import (
    ALL,
    APIS,
    BASIC_SCENARIOS,
    NAMESPACES,
    Combination,
    name_of,
    selection,
)
from tests.conformance.servers import Servers
from tests.conformance.stores import Store
from tests.conformance.translation import blocking

type Scenario = Callable[..., Any]


class Program:
    """Calls functions like a program with this combination: in one event loop, or without one."""

    def __init__(self, combination: Combination, servers: Servers, runner: asyncio.Runner) -> None:
        self._combination = combination
        self._servers = servers
        self._runner = runner

    def call(self, function: Scenario, *arguments: object) -> Any:
        if self._combination.api == "blocking":
            return blocking(function)(*arguments)
        return self._runner.run(function(*arguments))

    @contextmanager
    def store(self, shared: Store | None = None) -> Iterator[Store]:
        target = self._servers.target(self._combination.kind)
        if shared is not None and self._combination.kind == "follower":
            target = shared.target  # The other nodes are unreachable now.
        store = self.call(stores.create, self._combination, target)
        try:
            yield store
        finally:
            self.call(stores.close, store)


def scenarios() -> Iterator[Any]:
    for path in sorted(Path(__file__).parent.glob("*/*.py")):
        module = f"tests.conformance.{path.parent.name}.{path.stem}"
        pytest.register_assert_rewrite(module)
        for name, function in vars(import_module(module)).items():
            if name.startswith("test_"):
                marks = getattr(function, "pytestmark", ())
                yield pytest.param(function, id=name_of(function), marks=marks)


def marked(combination: Combination) -> Any:
    marks = [pytest.mark.cluster] if combination.kind in ("cluster", "follower") else []
    return pytest.param(combination, id=str(combination), marks=marks)


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with ExitStack() as resources:
        yield Servers(resources)


@pytest.fixture(scope="module", params=[marked(combination) for combination in ALL])
def program(request: pytest.FixtureRequest, servers: Servers) -> Iterator[Program]:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield Program(request.param, servers, runner)


@pytest.fixture(scope="module")
def store(program: Program) -> Iterator[Store]:
    with program.store() as store:
        yield store


@pytest.mark.parametrize("scenario", list(scenarios()))
def test_scenario(program: Program, store: Store, scenario: Scenario) -> None:
    program.call(stores.clear, store)
    names = inspect.signature(scenario).parameters
    with ExitStack() as resources:
        own = resources.enter_context(program.store(store)) if "own" in names else None
        arguments = {"kv": store.kv, "store": store, "own": own}
        program.call(scenario, *(arguments[name] for name in names))


def test_the_selection_contains_every_pair_of_choices() -> None:
    def pairs(combinations: list[Combination]) -> set[tuple[str, str]]:
        return {pair for one in combinations for pair in itertools.combinations(one, 2)}

    assert len(ALL) == 36
    names = {scenario.id for scenario in scenarios()}
    assert names > set(BASIC_SCENARIOS)
    for name in names:
        assert set().union(*selection(name)) >= {*NAMESPACES, *APIS}
        assert name not in BASIC_SCENARIOS or pairs(selection(name)) == pairs(ALL)
    others = [one for name in names - set(BASIC_SCENARIOS) for one in selection(name)]
    assert pairs(others) == pairs(ALL)
