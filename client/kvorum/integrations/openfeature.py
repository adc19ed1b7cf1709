"""A provider for the OpenFeature SDK, which evaluates feature flags without a round trip.

    async with KvorumProvider(FeatureFlags(kv)) as provider:
        api.set_provider_and_wait(provider)
        client = api.get_client()
        client.get_boolean_value("checkout", False, EvaluationContext("alice"))

The targeting key is the `user_id` of the context. A flag without variants is a boolean.

Rule of this file: kvorum.patterns.flags evaluates the flags. This module only translates its
results and errors into the terms of OpenFeature.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final, Self

from kvorum.errors import (
    Closed,
    DeadlineExceeded,
    DecodeError,
    InvalidArgument,
    KvorumError,
    UnknownFlag,
)
from kvorum.integrations import missing
from kvorum.patterns.flags import FeatureFlags
from kvorum.patterns.flags.rules import Context

try:
    from openfeature.evaluation_context import EvaluationContext
    from openfeature.event import ProviderEventDetails
    from openfeature.exception import ErrorCode, ProviderNotReadyError
    from openfeature.flag_evaluation import FlagResolutionDetails, FlagValueType, Reason
    from openfeature.provider import AbstractProvider, Metadata
except ImportError as error:
    raise missing("openfeature", error) from error

type Structure = Sequence[FlagValueType] | Mapping[str, FlagValueType]

_LOOK_SECONDS: Final = 1.0
"""How often the provider checks whether the flags have become stale."""


class KvorumProvider(AbstractProvider):
    """An OpenFeature provider that uses `FeatureFlags`.

    All `resolve` methods are local and can be called from any thread. The metadata of an evaluation
    contains `revision` and `stale`. In case of an error, the value is the default, and the error
    code is FLAG_NOT_FOUND, TYPE_MISMATCH, PARSE_ERROR (the stored flag is invalid) or
    INVALID_CONTEXT. `initialize` fails with PROVIDER_NOT_READY if the flags are not loaded.

    The SDK can get the provider before the flags are loaded. The first evaluation begins to load
    them. `async with provider` waits for them, and raises `ProviderNotReadyError` if that fails. It
    sends events to the SDK: PROVIDER_READY at the beginning, PROVIDER_STALE when the flags become
    stale, PROVIDER_READY when the store is available again, and PROVIDER_ERROR when the flags are
    no longer updated. Flags are evaluated in all of these states.
    """

    def __init__(self, flags: FeatureFlags) -> None:
        super().__init__()
        self._flags = flags
        self._has_refused = False
        """The SDK then considers the provider broken until it gets PROVIDER_READY."""
        self._sending: asyncio.Task[None] | None = None

    def get_metadata(self) -> Metadata:
        return Metadata("kvorum")

    def initialize(self, evaluation_context: EvaluationContext) -> None:
        """Raise `ProviderNotReadyError` if the flags are not loaded."""
        self._check_ready()

    def resolve_boolean_details(
        self,
        flag_key: str,
        default_value: bool,
        evaluation_context: EvaluationContext | None = None,
    ) -> FlagResolutionDetails[bool]:
        return self._resolve(flag_key, default_value, evaluation_context)

    def resolve_string_details(
        self,
        flag_key: str,
        default_value: str,
        evaluation_context: EvaluationContext | None = None,
    ) -> FlagResolutionDetails[str]:
        return self._resolve(flag_key, default_value, evaluation_context)

    def resolve_integer_details(
        self,
        flag_key: str,
        default_value: int,
        evaluation_context: EvaluationContext | None = None,
    ) -> FlagResolutionDetails[int]:
        return self._resolve(flag_key, default_value, evaluation_context)

    def resolve_float_details(
        self,
        flag_key: str,
        default_value: float,
        evaluation_context: EvaluationContext | None = None,
    ) -> FlagResolutionDetails[float]:
        details = self._resolve(flag_key, float(default_value), evaluation_context)
        details.value = float(details.value)  # JSON writes 2.0 as 2
        return details

    def resolve_object_details(
        self,
        flag_key: str,
        default_value: Structure,
        evaluation_context: EvaluationContext | None = None,
    ) -> FlagResolutionDetails[Structure]:
        return self._resolve(flag_key, default_value, evaluation_context)

    async def __aenter__(self) -> Self:
        try:
            if math.isinf(self._flags.staleness):  # An inherited copy also works during an outage.
                await self._flags.wait_for(0)
        except KvorumError as error:
            raise ProviderNotReadyError(str(error)) from error
        self._report_ready()
        self._sending = asyncio.get_running_loop().create_task(
            self._send_events(), name="kvorum provider"
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop sending events. Flags can still be evaluated."""
        if self._sending is not None:
            self._sending.cancel()
            await asyncio.wait([self._sending])

    async def _send_events(self) -> None:
        was_stale = False
        while True:
            try:
                await self._flags.wait_for(self._flags.revision + 1, timeout=_LOOK_SECONDS)
            except DeadlineExceeded:
                pass  # the flags have not changed, but `is_stale` may have
            except Closed as error:
                details = ProviderEventDetails(message=str(error), error_code=ErrorCode.GENERAL)
                self.emit_provider_error(details)
                return
            is_stale = self._flags.is_stale
            if is_stale and not was_stale:
                seconds = self._flags.staleness
                self.emit_provider_stale(
                    ProviderEventDetails(message=f"no message from the store for {seconds:.0f} s")
                )
            elif was_stale and not is_stale:
                self._report_ready()
            was_stale = is_stale

    def _check_ready(self) -> None:
        if math.isinf(self._flags.staleness):
            self._has_refused = True
            raise ProviderNotReadyError("the feature flags are not loaded yet: use `async with`")

    def _report_ready(self) -> None:
        self._has_refused = False
        self.emit_provider_ready(ProviderEventDetails())

    def _resolve[T](
        self, name: str, default: T, evaluation_context: EvaluationContext | None
    ) -> FlagResolutionDetails[T]:
        evaluation_context = evaluation_context or EvaluationContext()
        context = Context(evaluation_context.targeting_key, evaluation_context.attributes)
        explained = self._flags.explain(name, context, default)
        if explained.error is not None:
            self._check_ready()
        if self._has_refused and not explained.stale:
            self._report_ready()
        details: FlagResolutionDetails[Any] = FlagResolutionDetails(
            value=explained.value,
            reason=Reason(explained.reason.value),
            variant=explained.variant,
            flag_metadata={"revision": explained.revision, "stale": explained.stale},
        )
        if explained.error is not None:
            details.error_code = _code(explained.error)
            details.error_message = explained.error.message
        return details


def _code(error: Exception) -> ErrorCode:
    match error:
        case UnknownFlag():
            return ErrorCode.FLAG_NOT_FOUND
        case DecodeError() if error.metadata["type"] == "flag":
            return ErrorCode.PARSE_ERROR
        case DecodeError():
            return ErrorCode.TYPE_MISMATCH
        case InvalidArgument():
            return ErrorCode.INVALID_CONTEXT
        case _:
            return ErrorCode.GENERAL
