"""A program that writes only while it holds a lock or leads. Tests run several, and pause them.

    python -m tests.support.client.critical_section TARGET lock|election|naive

Each time it has the lock or leads, it writes its fencing token to the key `ledger`. If it then
finds the key `pause`, it deletes this key, writes its process ID and its token to `paused`, and
stops itself. After SIGCONT, it writes to `ledger` again, and reports in `outcome` whether this
write was accepted or refused.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Callable

import kvorum
from kvorum import KV, Atomic, Conflict
from kvorum.patterns import Election, Lock

TTL_SECONDS = 1.0
HOLD_SECONDS = 0.1


async def write(kv: KV, token: int, check: Callable[[Atomic], Atomic]) -> str:
    try:
        await check(kv.atomic()).put("ledger", token).commit()
    except Conflict:
        return "refused"
    return "accepted"


async def hold(kv: KV, token: int, check: Callable[[Atomic], Atomic]) -> None:
    if await write(kv, token, check) == "accepted" and await kv.delete("pause"):
        await kv.put("paused", [os.getpid(), token])
        # A signal from the test could arrive after the last write, and would then test nothing.
        signal.raise_signal(signal.SIGSTOP)
        await kv.put("outcome", await write(kv, token, check))
    await asyncio.sleep(HOLD_SECONDS)


async def lock(kv: KV) -> None:
    while True:
        async with Lock(kv, "ledger", ttl=TTL_SECONDS, cancel=False) as held:
            await hold(kv, held.fencing_token, held.check)


async def lead(kv: KV) -> None:
    async for term in Election(kv, "ledger", ttl=TTL_SECONDS):
        await hold(kv, term.fencing_token, term.check)


async def lock_naively(kv: KV) -> None:
    """Lock with a key that is put if absent, has a TTL, and is deleted at the end."""
    while True:
        try:
            token = await kv.put("naive", os.getpid(), exists=False, ttl=TTL_SECONDS)
        except Conflict:
            await asyncio.sleep(0.02)
            continue
        await hold(kv, token, lambda atomic: atomic)
        await kv.delete("naive")


async def main(target: str, kind: str) -> None:
    async with kvorum.open(target, timeout=60) as kv:
        await {"lock": lock, "election": lead, "naive": lock_naively}[kind](kv)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
