"""A hit keeps which fields of its pydantic models were set."""

import json
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar
from uuid import UUID, uuid4

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, TypeAdapter, create_model, field_serializer

import kvorum
from kvorum import SyncKV, limits
from kvorum.patterns.sync import Cache
from tests.support.client.annotated_values import Case, Listing, returning

T = TypeVar("T")


class Box(BaseModel, Generic[T]):
    item: T
    label: str = ""


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    id: UUID = Field(default_factory=uuid4)


class Dog(BaseModel, extra="allow"):
    kind: Literal["dog"] = "dog"
    name: str | None = Field(default=None, alias="Name")


class Home(BaseModel):
    rooms: int = 1
    pet: Cat | Dog = Field(default_factory=Cat, discriminator="kind")
    guests: list[Cat] = []


@dataclass
class Street:
    homes: list[dict[str, Home | None]]
    listing: Listing[Cat]


def models(kind: type[BaseModel], /, **fields: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.fixed_dictionaries({}, optional=fields).map(kind.model_validate)


CATS = models(Cat, kind=st.just("cat"), id=st.uuids())
DOGS = models(Dog, Name=st.none(), extra=st.just("\n\t "))
HOMES = models(Home, rooms=st.integers(1, 2), pet=CATS | DOGS, guests=st.lists(CATS, max_size=2))
BY_NAME = st.dictionaries(st.sampled_from("ab"), HOMES | st.none())
STREETS = st.builds(
    Street,
    homes=st.lists(BY_NAME | BY_NAME.map(OrderedDict), max_size=3),
    listing=st.lists(CATS, max_size=2).map(lambda cats: Listing(items=cats)),
)
ADAPTER = TypeAdapter(Street)


def test_a_hit_has_the_same_unset_fields() -> None:
    @settings(max_examples=60)
    @given(STREETS)
    def check(street: Street) -> None:
        cache = Cache(kv, "streets", ttl=60)
        cache.delete("a")
        cached = cache.cached(key=lambda: "a")(returning(Case(Street, street)))
        miss, hit = (ADAPTER.dump_python(cached(), exclude_unset=True) for _ in range(2))
        assert (hit, cached(), cache.statistics.computations) == (miss, street, 1)
        # Readers without the model get all fields.
        assert cache.get("a") == json.loads(ADAPTER.dump_json(street, by_alias=True))

    with kvorum.open_sync("memory:") as kv:
        check()


def test_workers_with_and_without_a_new_field_share_an_entry(sync_kv: SyncKV) -> None:
    cache = Cache(sync_kv, "deploys", ttl=60)
    old, new = create_model("Item", b=(int, 0)), create_model("Item", a=(int, 0), b=(int, 0))
    for key, kinds in ("a", (old, new, old)), ("b", (new, old, new)):
        for kind in kinds:
            assert cache.cached(key=lambda: key)(returning(Case(kind, kind())))() == kind()
    assert cache.statistics.computations == 2


def test_the_note_is_a_line_of_json_with_two_bytes_for_each_model(sync_kv: SyncKV) -> None:
    cache, dogs = Cache(sync_kv, "sizes", ttl=60), [Dog() for _ in range(1000)]
    cache.cached(key=lambda: "a")(returning(Case(list[Dog], dogs)))()
    _, note = sync_kv.get_value("cache:sizes:e:a", type="bytes").splitlines()
    assert json.loads(note)["unset"] == [["kind", "name"]]
    assert len(note) < 2100


def test_the_marks_of_a_renamed_field_do_not_reach_another_one(sync_kv: SyncKV) -> None:
    cache = Cache(sync_kv, "deploys", ttl=60)
    old, new = (create_model("Item", name=(str, ...), **{one: (int, 0)}) for one in ("a", "z"))
    cache.cached(key=lambda: "a")(returning(Case(old, old(name="tea"))))()
    result = cache.cached(key=lambda: "a")(returning(Case(new, new(name="tea"))))()
    assert "name" in result.model_fields_set


def test_the_marks_fit_a_generic_model_with_two_parameters(sync_kv: SyncKV) -> None:
    cache, result = Cache(sync_kv, "generic", ttl=60), (Box(item=1), Box(item="a"))
    cached = cache.cached(key=lambda: "a")(returning(Case(tuple[Box[int], Box[str]], result)))
    miss, hit = ([box.model_fields_set for box in cached()] for _ in range(2))
    assert (hit, cache.statistics.computations) == (miss, 1)


class Kennel(BaseModel):
    dogs: dict[str, Dog]

    @field_serializer("dogs", mode="wrap")
    def sort(self, dogs: dict[str, Dog], dump: Any) -> Any:
        return dump(dict(sorted(dogs.items())))


def test_the_marks_do_not_depend_on_the_order_of_a_dict(sync_kv: SyncKV) -> None:
    cache, kennel = Cache(sync_kv, "sorted", ttl=60), Kennel(dogs={"b": Dog(Name="B"), "a": Dog()})
    cached = cache.cached(key=lambda: "a")(returning(Case(Kennel, kennel)))
    miss, hit = (cached().model_dump(exclude_unset=True) for _ in range(2))
    assert (hit, cache.statistics.computations) == (miss, 1)


def test_a_result_without_room_for_the_marks_is_returned(
    sync_kv: SyncKV, caplog: pytest.LogCaptureFixture
) -> None:
    size = limits.MAX_VALUE_BYTES - len(Dog(Name="").model_dump_json())
    dog, cache = Dog(Name="x" * size), Cache(sync_kv, "large", ttl=60)
    assert cache.cached(key=lambda: "a")(returning(Case(Dog, dog)))() is dog
    assert "too large" in caplog.text
