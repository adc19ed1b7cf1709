"""gRPC's functions that create channels and servers, without the wrappers of tracing libraries.

OpenTelemetry and Sentry replace these functions by ones that add interceptors. Their interceptors
break each stream whose handler calls `write`, and rule out blocking streams. Their spans would be
useless, because one stream carries the calls of many requests. kvorum has its own spans
(integrations/opentelemetry.py).
"""

import inspect
import sys
from collections.abc import Callable
from typing import Final, NoReturn, cast

import grpc
import grpc.aio

from kvorum._base.platform.grpc_version import unknown_grpcio


def _defined_in[F: Callable[..., object]](module: str, name: str, public: F) -> F:
    """Return the original of a function of grpc.aio.

    If gRPC has moved it, `public` must be the original or refer to it. The wrappers of
    OpenTelemetry do not, so the result then raises an error.
    """
    original = getattr(sys.modules.get(module), name, None) or inspect.unwrap(public)
    return cast("F", original if original.__module__.startswith("grpc.") else _refuse)


def check() -> None:
    """Raise the error of the channels' functions now, because they may be called in a task."""
    if _refuse in (insecure_channel, secure_channel):
        _refuse()


def _refuse(*_: object, **__: object) -> NoReturn:
    raise unknown_grpcio("a library that traces gRPC")


server: Final = _defined_in("grpc.aio._server", "server", grpc.aio.server)
insecure_channel: Final = _defined_in(
    "grpc.aio._channel", "insecure_channel", grpc.aio.insecure_channel
)
secure_channel: Final = _defined_in("grpc.aio._channel", "secure_channel", grpc.aio.secure_channel)
blocking_insecure_channel: Final[Callable[..., grpc.Channel]] = inspect.unwrap(
    grpc.insecure_channel
)
blocking_secure_channel: Final[Callable[..., grpc.Channel]] = inspect.unwrap(grpc.secure_channel)
