"""Values with their annotations, and the containers that tests put around them."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, make_dataclass
from enum import IntEnum, StrEnum
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeAliasType, TypeVar
from uuid import UUID

from pydantic import BaseModel, create_model
from typing_extensions import TypedDict

from kvorum.patterns.counter import Count

T = TypeVar("T")


class Colour(StrEnum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


class Weather(NamedTuple):
    city: str
    degrees: int


@dataclass
class Approved:
    reason: str


@dataclass
class Rejected:
    reason: str


@dataclass
class Page(Generic[T]):
    items: list[T]


class Product(BaseModel):
    name: str


class Book(Product):
    isbn: str = "0"


class Listing(BaseModel, Generic[T]):
    items: list[T]


class Order(BaseModel):
    product: Product


class Report(TypedDict):
    views: int
    rest: Any


class DriverId(UUID):
    pass


class Html(str):
    __slots__ = ()

    def __html__(self) -> str:
        return self


class Translations(dict[str, str]):
    def __missing__(self, key: str) -> str:
        return key


class Case(NamedTuple):
    annotation: Any
    value: Any


ID, VIEWS, TEA = DriverId(int=1), Count(3, None), Product(name="tea")

NOT_STORED = object()

RESULTS: list[tuple[Case, Any]] = [
    # The annotation names all classes of the result.
    (Case(dict[str, Any], {"a": [1.5, None]}), {"a": [1.5, None]}),
    (Case(list[Product], [TEA]), [TEA]),
    (Case(Rejected, Rejected("score")), Rejected("score")),
    (Case(Weather, Weather("Rome", 21)), Weather("Rome", 21)),
    (Case(Colour, Colour.RED), Colour.RED),
    (Case(set[int], {1}), {1}),
    (Case(Counter[str], Counter(a=1)), Counter(a=1)),
    (Case(defaultdict[str, list[int]], defaultdict(list, a=[1])), defaultdict(list, a=[1])),
    # The hit is equal to the result, and has the annotated class.
    (Case(UUID, ID), UUID(int=1)),
    (Case(int, VIEWS), 3),
    (Case(int | None, Level.LOW), 1),
    (Case(str, Colour.RED), "red"),
    (Case(Literal["red", "blue"], Colour.RED), "red"),
    (Case(dict[int, list[int]], OrderedDict({1: [VIEWS]})), {1: [3]}),
    (Case(dict[str, int], {Colour.RED: 1}), {"red": 1}),
    (Case(Counter[str], {"a": 1}), Counter(a=1)),
    (Case(Report, {"views": VIEWS, "rest": 1}), {"views": 3, "rest": 1}),
    (Case(tuple[str, int], Weather("Rome", VIEWS)), ("Rome", 3)),
    (Case(Weather, ("Rome", 21)), Weather("Rome", 21)),
    (Case(Listing[Product], Listing(items=[TEA])), Listing[Product](items=[TEA])),
    (Case(Listing[Product] | Order, Listing(items=[TEA])), Listing[Product](items=[TEA])),
    # The hit would lose a class that the annotation allows.
    (Case(Approved | Rejected, Rejected("score")), NOT_STORED),
    (Case(str | Colour, Colour.RED), NOT_STORED),
    (Case(int | Level, Level.LOW), NOT_STORED),
    (Case(tuple[int, Any], (1, VIEWS)), NOT_STORED),
    (Case(Page[Any], Page([VIEWS])), NOT_STORED),
    # The hit would lose fields.
    (Case(Product, Book(name="Emma")), NOT_STORED),
    (Case(Order, Order(product=Book(name="Emma"))), NOT_STORED),
    (Case(Listing[Product], Listing(items=[Book(name="Emma")])), NOT_STORED),
    # The hit would lose `__html__` or `__missing__`.
    (Case(str, Html("<b>")), NOT_STORED),
    (Case(dict[int, int], Counter({1: 1})), NOT_STORED),
    (Case(dict[int, list[int]], defaultdict(list, {1: [1]})), NOT_STORED),
    (Case(dict[str, str], Translations(tea="Tee")), NOT_STORED),
]
"""The results of cached functions, and their copies. This table is settled: no row may change."""

AS_WITHOUT_ANNOTATION: list[tuple[Case, Any]] = [
    (Case(dict, OrderedDict(a=1)), OrderedDict(a=1)),
    (Case(dict[str, list[int]], OrderedDict(a=[VIEWS])), OrderedDict(a=[3])),
    (Case(list[Any], [(1, 2)]), [(1, 2)]),
    (Case(dict[str, Any], {"id": ID}), {"id": UUID(int=1)}),
    (Case(dict[str, object], {"level": Level.LOW}), {"level": 1}),
    (Case(dict, {"views": VIEWS}), {"views": 3}),
    (Case(Report, {"views": 1, "rest": VIEWS}), {"views": 1, "rest": 3}),
    (Case(dict, Counter(a=1)), Counter(a=1)),
    (Case(dict[str, int], Counter(a=1)), Counter(a=1)),
    (Case(Mapping[str, int], Counter(a=1)), Counter(a=1)),
    (Case(dict[str, list[int]], defaultdict(list, a=[1])), defaultdict(list, a=[1])),
    (Case(list[dict[str, int]], [defaultdict(int, a=1)]), [defaultdict(int, a=1)]),
    (Case(Any, Weather("Rome", 21)), NOT_STORED),
]
"""The same for annotations that name only JSON types, and for results with other classes."""

EQUAL = [(case, hit) for case, hit in RESULTS if hit is not NOT_STORED]
PROTECTED = [case for case, hit in RESULTS if hit is NOT_STORED]


def containers(inner: Case, key: Case) -> list[Case]:
    kind, value = inner
    build: Any = {"list": list, "dict": dict, "tuple": tuple, "page": Page, "alias": TypeAliasType}
    holder = make_dataclass("Holder", [("field", kind)])
    model = create_model("Model", field=(kind, ...))
    return [
        Case(build["list"][kind], [value, value]),
        Case(build["dict"][str, kind], {"a": value}),
        Case(build["list"][kind] | None, [value]),
        Case(Annotated[kind, "a note"], value),
        Case(build["alias"]("Alias", build["list"][kind]), [value]),
        # Version 0.9.0 has refused the following types, unless their values fit.
        Case(build["dict"][key.annotation, kind], {key.value: value}),
        Case(build["tuple"][kind, key.annotation], (value, key.value)),
        Case(build["page"][kind], Page([value])),
        Case(holder, holder(value)),
        Case(model, model.model_construct(field=value)),
    ]


def returning(case: Case, **parameters: str) -> Callable[[], Any]:
    """A function with the annotation and the result of a case."""

    def function() -> Any:
        return case.value

    function.__annotations__ = {**parameters, "return": case.annotation}
    return function
