"""gRPC's functions that create channels and servers, without the wrappers of tracing libraries.

OpenTelemetry and Sentry replace these functions by ones that add interceptors. Their interceptors
break each stream whose handler calls `write`, and rule out blocking streams. Their spans would be
useless, because one stream carries the calls of many requests. kvorum has its own spans
(integrations/opentelemetry.py).
"""

import inspect
import sys
from collections.abc import Callable
from typing import Final, cast

import grpc
import grpc.aio


def _defined_in[F: Callable[..., object]](module: str, name: str, public: F) -> F:
    """Return the original of a function of grpc.aio, or `public` if gRPC has moved the original.

    The wrappers of OpenTelemetry do not refer to the functions that they replace.
    """
    return cast("F", getattr(sys.modules.get(module), name, public))


server: Final = _defined_in("grpc.aio._server", "server", grpc.aio.server)
insecure_channel: Final = _defined_in(
    "grpc.aio._channel", "insecure_channel", grpc.aio.insecure_channel
)
secure_channel: Final = _defined_in("grpc.aio._channel", "secure_channel", grpc.aio.secure_channel)
blocking_insecure_channel: Final[Callable[..., grpc.Channel]] = inspect.unwrap(
    grpc.insecure_channel
)
blocking_secure_channel: Final[Callable[..., grpc.Channel]] = inspect.unwrap(grpc.secure_channel)
