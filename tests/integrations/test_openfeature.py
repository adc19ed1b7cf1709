"""The OpenFeature SDK with the feature flags of a store."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from unittest.mock import patch

import pytest
from openfeature import api
from openfeature.client import OpenFeatureClient
from openfeature.evaluation_context import EvaluationContext
from openfeature.event import EventDetails, ProviderEvent
from openfeature.exception import ErrorCode, ProviderNotReadyError
from openfeature.flag_evaluation import Reason
from openfeature.provider import ProviderStatus

import kvorum
from kvorum import KV
from kvorum.integrations.openfeature import KvorumProvider
from kvorum.patterns.flags import FeatureFlags, local_copy
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import eventually


@pytest.fixture
async def flags(kv: KV) -> AsyncIterator[FeatureFlags]:
    async with FeatureFlags(kv) as flags:
        yield flags


@pytest.fixture
def client(flags: FeatureFlags) -> Iterator[OpenFeatureClient]:
    api.set_provider_and_wait(KvorumProvider(flags))
    yield api.get_client()
    api.clear_providers()


async def test_a_flag_is_evaluated_without_a_round_trip(
    client: OpenFeatureClient, flags: FeatureFlags, round_trips: RoundTrips
) -> None:
    await flags.wait_for(await flags.set("checkout", users=["ann"]))
    round_trips.reset()
    assert client.get_boolean_value("checkout", False, EvaluationContext("ann")) is True
    assert client.get_boolean_value("checkout", True, EvaluationContext("bob")) is False
    assert await client.get_boolean_value_async("checkout", True) is False
    assert round_trips.count == 0


async def test_the_reason_comes_from_the_flag(
    client: OpenFeatureClient, flags: FeatureFlags
) -> None:
    revision = await flags.set("checkout", percentage=50, users=["ann"], where={"plan": ["pro"]})
    await flags.wait_for(revision)
    details = client.get_boolean_details("checkout", False, EvaluationContext("ann"))
    assert (details.reason, details.variant) == (Reason.TARGETING_MATCH, "on")
    assert details.flag_metadata == {"revision": flags.revision, "stale": False}
    by_plan = EvaluationContext("bob", {"plan": "pro"})
    assert client.get_boolean_details("checkout", False, by_plan).value is True
    details = client.get_boolean_details("checkout", False, EvaluationContext("bob"))
    assert details.reason == Reason.SPLIT
    await flags.wait_for(await flags.update("checkout", enabled=False))
    details = client.get_boolean_details("checkout", True, EvaluationContext("ann"))
    assert (details.value, details.reason) == (False, Reason.DISABLED)


async def test_variants_have_every_type(client: OpenFeatureClient, flags: FeatureFlags) -> None:
    await flags.set("text", percentage=100, variants={"a": "hello"})
    await flags.set("whole", percentage=100, variants={"a": 7})
    await flags.set("number", percentage=100, variants={"a": 2})
    revision = await flags.set("thing", percentage=100, variants={"a": {"x": [1]}})
    await flags.wait_for(revision)
    assert client.get_string_value("text", "") == "hello"
    assert client.get_integer_value("whole", 0) == 7
    number = client.get_float_value("number", 0.5)
    assert (number, type(number)) == (2.0, float)
    assert client.get_object_value("thing", {}) == {"x": [1]}


async def test_an_error_returns_the_default_and_a_code(
    client: OpenFeatureClient, flags: FeatureFlags, kv: KV
) -> None:
    await kv.put("flag:broken", [1])
    await flags.wait_for(await flags.set("text", percentage=100, variants={"a": "hello"}))
    details = client.get_boolean_details("missing", True)
    assert (details.value, details.error_code) == (True, ErrorCode.FLAG_NOT_FOUND)
    assert details.reason == Reason.ERROR
    wrong = client.get_integer_details("text", 3)
    assert (wrong.value, wrong.error_code) == (3, ErrorCode.TYPE_MISMATCH)
    broken = client.get_boolean_details("broken", True)
    assert (broken.value, broken.error_code) == (True, ErrorCode.PARSE_ERROR)
    nobody = EvaluationContext(7.5)  # type: ignore[arg-type]  # on purpose
    assert client.get_boolean_details("text", True, nobody).error_code == ErrorCode.INVALID_CONTEXT


async def test_flags_can_be_evaluated_in_threads(
    client: OpenFeatureClient, flags: FeatureFlags
) -> None:
    await flags.wait_for(await flags.set("checkout", percentage=100))
    said: list[bool] = []
    thread = threading.Thread(
        target=lambda: said.append(client.get_boolean_value("checkout", False))
    )
    thread.start()
    await asyncio.to_thread(thread.join)
    assert said == [True]


async def test_the_first_evaluation_loads_the_flags(kv: KV) -> None:
    async with FeatureFlags(kv) as others:
        await others.turn_off("checkout")
    provider = KvorumProvider(FeatureFlags(kv))
    try:
        with pytest.raises(ProviderNotReadyError):
            api.set_provider_and_wait(provider)
        assert api.get_client().get_provider_status() == ProviderStatus.ERROR
        assert api.get_client().get_boolean_value("checkout", True) is False
        assert api.get_client().get_provider_status() == ProviderStatus.READY
    finally:
        api.clear_providers()


async def test_the_block_of_a_provider_waits_for_the_flags(kv: KV) -> None:
    async with KvorumProvider(flags := FeatureFlags(kv)):
        assert not flags.is_stale
    with pytest.raises(ProviderNotReadyError, match="absent"):
        await KvorumProvider(FeatureFlags(kv.namespace("absent"))).__aenter__()


async def test_a_provider_begins_with_a_copy_that_cannot_be_loaded_again(
    flags: FeatureFlags,
) -> None:
    await flags.turn_on("sale")
    with patch.object(flags, "wait_for", side_effect=kvorum.Closed("no updates")):
        async with KvorumProvider(flags) as provider:
            assert provider.resolve_boolean_details("sale", False).value


async def test_only_writes_ask_the_watch_for_progress(flags: FeatureFlags) -> None:
    with patch.object(local_copy, "supervised") as supervised:
        async with KvorumProvider(flags):
            await eventually(lambda: bool(flags._copy._waiters))
            assert not supervised.called
            await flags.turn_on("sale")
            assert supervised.called


async def test_a_provider_can_be_registered_before_its_flags_are_loaded(kv: KV) -> None:
    """A program can register its provider when it is imported."""
    flags = FeatureFlags(kv)
    provider, client = KvorumProvider(flags), api.get_client()
    try:
        with pytest.raises(ProviderNotReadyError):
            api.set_provider_and_wait(provider)
        assert client.get_provider_status() == ProviderStatus.ERROR
        async with flags, provider:
            assert client.get_provider_status() == ProviderStatus.READY
            await flags.wait_for(await flags.set("checkout", percentage=100))
            assert client.get_boolean_value("checkout", False) is True
    finally:
        api.clear_providers()


async def test_the_sdk_gets_events_for_stale_ready_and_closed_flags() -> None:
    told: list[str] = []

    handlers: list[tuple[ProviderEvent, Callable[[EventDetails], None]]] = [
        (event, lambda details, name=event.name: told.append(name))  # type: ignore[misc]  # its default
        for event in ProviderEvent
    ]
    kv = await kvorum.open("memory:")
    try:
        async with FeatureFlags(kv) as flags, KvorumProvider(flags) as provider:
            await flags.wait_for(await flags.set("checkout", percentage=100))
            api.set_provider_and_wait(provider)
            for event, handler in handlers:
                api.add_handler(event, handler)
            await eventually(lambda: told == ["PROVIDER_READY"])  # the flags are ready
            told.clear()
            client = api.get_client()

            heard_at = flags._copy._last_message_at
            flags._copy._last_message_at -= 1_000
            await eventually(lambda: told == ["PROVIDER_STALE"])
            assert client.get_provider_status() == ProviderStatus.STALE
            details = client.get_boolean_details("checkout", False)
            assert (details.value, details.reason) == (True, Reason.STALE)

            flags._copy._last_message_at = heard_at
            await flags.set("other")
            await eventually(lambda: told == ["PROVIDER_STALE", "PROVIDER_READY"])
            assert client.get_provider_status() == ProviderStatus.READY

            await kv.close()
            await eventually(lambda: told[2:] == ["PROVIDER_ERROR"])
            assert client.get_provider_status() == ProviderStatus.ERROR
            assert client.get_boolean_value("checkout", False) is True
    finally:
        await kv.close()
        for event, handler in handlers:
            api.remove_handler(event, handler)
        api.clear_providers()
