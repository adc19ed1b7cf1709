"""Checks the store with the credentials of the gateway: at the start, and then for a leader."""

import asyncio
import logging
import math
import shlex
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum._programs.etcd import revisions
from kvorum._programs.etcd.errors import EtcdError
from kvorum._programs.etcd.server.users import Target
from kvorum.errors import (
    DeadlineExceeded,
    KvorumError,
    OutcomeUnknown,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from kvorum.kv import KV

PAUSE_SECONDS: Final = 1.0
"""The pause between two checks of the store."""
NO_LEADER_SECONDS: Final = 5.0
"""How long a read may take before the store counts as being without a leader. This is longer than
a failover, which therefore ends no stream."""

logger = logging.getLogger("kvorum.etcd")


async def prepare(kv: KV, target: Target) -> None:
    """Wait until the store answers. Raises a KvorumError if waiting would not help."""
    reported: type[KvorumError] | None = None
    while True:
        try:
            await _inspect(kv, target)
        except (Unauthenticated, PermissionDenied) as error:
            raise type(error)(
                f"{error}. For its checks, the gateway needs a token with any permission in the"
                f" namespace {target.namespace}: set KVORUM_TOKEN_FILE"
            ) from None
        except (Unavailable, DeadlineExceeded, OutcomeUnknown) as error:
            if type(error) is not reported:
                logger.warning("waiting for the store: %s", error)
            reported = type(error)
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            return


async def _inspect(kv: KV, target: Target) -> None:
    await revisions.refuse_partitions(kv)
    await kv.leases.get(1)  # needs the feature level
    with suppress(EtcdError):  # the first caller who may write then uses up revision 1
        await revisions.current(kv)  # The first write must have the revision 2.
    await _check(kv)
    name = target.namespace.partition("/")[0]
    if target.place != "memory:" and (await kv.namespaces.get(name)).history != math.inf:
        logger.warning(
            "the store deletes old revisions after some time, while etcd keeps them until a client"
            " compacts. If your clients compact, as Kubernetes does, run: kvorum namespace set %s"
            " --history forever --target %s",
            name,
            shlex.quote(target.place),
        )


async def follow(kv: KV, set_leader: Callable[[bool], None]) -> None:
    """Report whether the store answers a linearizable read, until the task is cancelled."""
    before: type[KvorumError] | None = None
    while True:
        await asyncio.sleep(PAUSE_SECONDS)
        try:
            await _check(kv)
        except KvorumError as error:
            # If only the token of the gateway has expired, the calls of its clients still work.
            set_leader(isinstance(error, Unauthenticated | PermissionDenied))
            if type(error) is not before:
                logger.warning("the check of the store has failed: %s", error)
            before = type(error)
        else:
            set_leader(True)
            if before is not None:
                logger.info("the store answers again")
            before = None


async def _check(kv: KV) -> None:
    await kv.revision(timeout=NO_LEADER_SECONDS)
