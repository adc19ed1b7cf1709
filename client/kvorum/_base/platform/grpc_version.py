"""The error for a version of grpcio whose private parts kvorum does not know.

Where a slower way exists, kvorum takes it instead. tests/client/base/test_grpc_internals.py fails
for such a version.
"""

from importlib import import_module
from typing import Final

from kvorum.errors import KvorumError

KNOWN_VERSION: Final = "1.86"


def unknown_grpcio(feature: str) -> KvorumError:
    return KvorumError(f"kvorum cannot support {feature}: {advice()}")


def advice() -> str:
    return (
        f"it does not know the internals of grpcio {import_module('grpc').__version__}. Update "
        f"kvorum, or run `pip install 'grpcio=={KNOWN_VERSION}.*'`"
    )
