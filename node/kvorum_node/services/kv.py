"""The KV service: unary methods (unary.py), and sessions with many calls (session.py)."""

import asyncio
import logging
from collections.abc import AsyncIterator
from copy import copy
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from kvorum._base.network.relaying import WANTS_FORWARDING, WANTS_SIGNS_OF_LIFE
from kvorum._base.protocol.status import to_status
from kvorum.errors import InvalidArgument, KvorumError, NamespaceNotFound
from kvorum_node.node import Node
from kvorum_node.services.authentication import FORWARDED, current_caller
from kvorum_node.services.errors import Context, abort
from kvorum_node.services.forwarder import Forwarder
from kvorum_node.services.routing import group_of_stream
from kvorum_node.services.running_calls import RunningCalls
from kvorum_node.services.sampling import Sample
from kvorum_node.services.session import ServerSession
from kvorum_node.services.unary import METHODS, UnaryCalls
from kvorumpb.v1.kv_pb2 import Leadership

SERVICE = "kvorumpb.v1.KV"
INVITED_SESSIONS = 8
"""Only so many sessions get `Leadership.invites_watches`. The watches of further clients spread
over all nodes, because the leader alone would have to send each change to all of them."""
PAUSE_MS_FOR_EACH_SESSION = 30
MAX_PAUSE_MS = 15_000
"""`Leadership.pause_ms` lets about 30 idle clients a second connect to the next leader."""

logger = logging.getLogger("kvorum.node")


class KvService:
    def __init__(self, node: Node) -> None:
        self._node = node
        self.running: Final = RunningCalls()
        self.samples: Final[list[Sample]] = []
        """The running samples, which the Cluster service adds and removes."""
        self._open_sessions = 0
        self._forwarder = Forwarder(node)
        self._unary = UnaryCalls(node, self._forwarder, self.running, self.samples)

    def handler(self) -> grpc.GenericRpcHandler:
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            method.name: grpc.unary_unary_rpc_method_handler(self._unary.handler(method))
            for method in METHODS
        }
        methods["Session"] = grpc.stream_stream_rpc_method_handler(self._session)
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def close(self) -> None:
        await self._forwarder.close()

    def _welcome(self) -> Leadership:
        """Return the fields for a new session that depend on the number of other sessions."""
        crowd = self._open_sessions - INVITED_SESSIONS
        pause_ms = min(max(0, crowd) * PAUSE_MS_FOR_EACH_SESSION, MAX_PAUSE_MS)
        return Leadership(invites_watches=crowd < 0, pause_ms=pause_ms)

    async def _session(self, messages: AsyncIterator[bytes], context: Context) -> None:
        del messages  # This iterator would keep the last message in memory.
        group = await group_of_stream(self._node, "KV/Session", context)
        caller = current_caller()
        metadata = dict(context.invocation_metadata() or ())
        is_of_peer = FORWARDED in metadata
        forwards = WANTS_FORWARDING in metadata.items() and not is_of_peer
        session = ServerSession(
            self._node,
            context,
            caller,
            group,
            self._forwarder if forwards else None,
            samples=self.samples,
            shows_life=WANTS_SIGNS_OF_LIFE in metadata.items(),
        )
        welcome = self._welcome()

        def announce() -> None:
            leadership = copy(welcome)
            try:
                leadership.MergeFrom(self._node.announcer.leadership(group, caller))
                session.announce(leadership)
            except NamespaceNotFound as dropped:
                session.end(dropped)

        unsubscribe = self._node.announcer.follow(group, announce)
        announce()
        if is_of_peer:
            self.running.peer_sessions.add(session)
        error: BaseException | None = None
        self._open_sessions += 1
        try:
            async with asyncio.TaskGroup() as tasks:
                writer = tasks.create_task(session.write())
                while isinstance(message := await context.read(), bytes):
                    self.running.is_called_by_peers |= is_of_peer
                    try:
                        await session.take(message)
                    except DecodeError:
                        error = InvalidArgument("the message is not a SessionRequest")
                        break  # earlier calls are still answered
                    del message  # An idle session must not keep its last message in memory.
                    await session.wait_for_room()
                await session.finish()
                await writer
        except* grpc.aio.BaseError:
            # grpc.aio raises this if the client has closed the stream, or the server has stopped.
            logger.debug(
                "a client of %s has disconnected before it received all replies", self._node
            )
        except* NamespaceNotFound as ended:
            error = ended.exceptions[0]
        finally:
            self._open_sessions -= 1
            self.running.peer_sessions.discard(session)
            unsubscribe()
            session.close()
        # A task group that raises errors postpones a cancellation to the next wait. gRPC logs an
        # error if the task ends before that.
        await asyncio.sleep(0)
        if isinstance(error, KvorumError):
            await abort(context, to_status(error))
