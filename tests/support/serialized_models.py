"""Models whose indexed field has a serializer, in places where 0.7.0 does not see its type."""

import sys
from dataclasses import make_dataclass
from datetime import date
from decimal import Decimal
from types import ModuleType
from typing import Annotated, Any
from uuid import UUID

from pydantic import BeforeValidator, PlainSerializer, create_model

from kvorum import KV
from kvorum.patterns import Collection, Unique

Hex = Annotated[UUID, PlainSerializer(lambda one: one.hex)]
FloatText = Annotated[float, PlainSerializer(str)]
Dollars = Annotated[
    Decimal, BeforeValidator(lambda one: one.lstrip("$")), PlainSerializer(lambda one: f"${one}")
]
Day = Annotated[
    date, BeforeValidator(date.fromisoformat), PlainSerializer(lambda one: f"{one:%Y%m%d}")
]
Rounded = Annotated[Decimal, PlainSerializer(lambda one: round(float(one), 2))]
# An annotation, its JSON for a digit, and its value for 1.
FORMATS = [
    (Hex, "0" * 31 + "{}", UUID(int=1)),
    (FloatText, "{}.5", 1.5),
    (Dollars, "${}.50", Decimal("1.5")),
]
DAY = (Day, "2030010{}", date(2030, 1, 1))
PLACES = ["later model", "later dataclass", "mapping"]


def app_with(kv: KV, annotation: Any, place: str) -> tuple[Collection[Any], Any]:
    """Return a collection as a new process has it, and a function that makes its records."""
    module = sys.modules["later_box"] = ModuleType("later_box")
    box = dict[str, annotation | None] if place == "mapping" else "Box"
    model = create_model("User", __module__=module.__name__, v=box)
    module.Box = create_model("Box", x=annotation | None)
    if place == "later dataclass":
        module.Box = make_dataclass("Box", [("x", annotation | None)])
    app = Collection(kv, "user", indexes={"i": Unique("v.x")}, type=model)
    return app, lambda x: model(v={"x": x})
