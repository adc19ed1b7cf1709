"""Creates calls, and passes them to a dispatcher."""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

from kvorum._base.protocol.status import from_status
from kvorum.errors import KvorumError
from kvorum_node.access.authorizer import Caller
from kvorum_node.pacing import Pacer
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Answer
from kvorum_node.requests.write_replies import deliver_replies
from kvorumpb.v1.kv_pb2 import Call, DeleteRequest, GetRequest, PutRequest, Reply, TxnRequest
from tools.support import commands


def put(call: int, key: bytes, value: bytes = b"v") -> Call:
    return Call(id=call, put=PutRequest(key=key, value=value))


def get(call: int, key: bytes) -> Call:
    return Call(id=call, get=GetRequest(key=key))


def delete(call: int, key: bytes) -> Call:
    return Call(id=call, delete=DeleteRequest(key=key))


def add(call: int, key: bytes, amount: int = 1) -> Call:
    transaction = commands.transaction(commands.add(key, amount))
    return Call(id=call, txn=TxnRequest(transaction=transaction))


def error_of(reply: Reply) -> KvorumError:
    assert reply.WhichOneof("outcome") == "error"
    return from_status(reply.error)


def create_replies(answers: Iterable[Answer]) -> list[Reply]:
    """Execute the reads now. The replies of long reads are emitted later."""
    replies = (one() if callable(one) else one for one in answers)
    return [reply for reply in replies if reply is not None]


async def execute(
    dispatcher: Dispatcher, calls: Sequence[Call], *, caller: Caller | None = None
) -> list[Reply]:
    """Execute the calls and return their replies, in any order. Errors are in the replies."""
    replies, count, done = list[Reply](), len(calls), asyncio.Event()

    def collect(some: Sequence[Reply]) -> None:
        replies.extend(some)
        if len(replies) == count:
            done.set()

    dispatcher.dispatch(calls, partial(deliver_replies, Pacer(), collect), caller=caller)
    if count:
        await done.wait()
    return replies


async def ask(dispatcher: Dispatcher, *calls: Call) -> dict[int, Reply]:
    replies = await execute(dispatcher, calls)
    assert sorted(reply.id for reply in replies) == sorted(call.id for call in calls)
    return {reply.id: reply for reply in replies}


async def ask_one(dispatcher: Dispatcher, call: Call) -> Reply:
    return (await ask(dispatcher, call))[call.id]
