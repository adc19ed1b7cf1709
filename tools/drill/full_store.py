"""The store becomes full, and the operator follows "Writes are refused" in the manual.

Uploads fill the quota, and the results of jobs fill the headroom. Each job has only one attempt, as
a Django task has. The usual workers run all the time, and may get `QuotaExceeded` until the end of
the recovery.
"""

import asyncio
import itertools
import os
import sys
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

import kvorum
from kvorum import patterns
from kvorum.errors import KvorumError, QuotaExceeded
from kvorum.limits import MIB
from kvorumpb.v1.cluster_pb2 import GetStatusResponse
from tools.chaos.nodes import PATIENCE_SECONDS, until
from tools.drill.calls import log
from tools.drill.cluster import DEFAULT, NAMES, POLL_SECONDS, QUOTA_BYTES, Cluster
from tools.drill.holders import count_keys, holding
from tools.drill.run import SETTLE_SECONDS, Drill
from tools.drill.worker import TTL_SECONDS

FOLDERS: Final = 3
"""The operator deletes the uploads in one of these."""
RESULT_MIB: Final = 4
JOBS: Final = {
    "mails": 20,
    "invoices": 20,
    "renderings": QUOTA_BYTES * 5 // 4 // (RESULT_MIB * MIB),
}
"""Mails write nothing, and invoices lock and write. Renderings can fill any headroom."""
MAX_STARTS: Final = 3
"""How often the handler of one job may begin."""
WRITE_SECONDS: Final = 0.25
"""The time for each MiB near a limit. The disks are small, but the nodes measure no more often."""
FILL_SECONDS: Final = 600.0
RECOVERY_SECONDS: Final = 300.0


class FullStore:
    def __init__(self, drill: Drill, cluster: Cluster, kv: kvorum.KV) -> None:
        self._drill, self._nodes, self._kv = drill, cluster.nodes, kv
        self._queues = {name: patterns.Queue(kv, name) for name in JOBS}
        self._cache = patterns.Cache(kv, "prices", ttl=TTL_SECONDS)
        self._flags = patterns.FeatureFlags(kv)
        self._limiter = patterns.RateLimiter(kv, "logins", limit=1, window=TTL_SECONDS)
        self._sessions = patterns.SessionStore(kv, ttl=TTL_SECONDS)
        self._tokens: list[str] = []
        self._starts = Counter[str]()
        self._has_large_results = True
        self._stop = asyncio.Event()

    async def run(self) -> None:
        await self._prepare()
        phase = self._drill.phase
        async with asyncio.TaskGroup() as workers:
            async with holding(self._nodes.target, DEFAULT) as holders:
                async with phase("uploads fill the quota", is_full=True):
                    await self._upload()
                async with phase("at the quota", is_full=True) as at_quota:
                    holders.give_back()
                    await self._check_reads_and_logout()
                    await self._check_withdrawals()
                    at_quota.left_behind = await holders.left_behind()
                    workers.create_task(self._work("mails"))
                    await self._drain("mails")
            async with phase("jobs fill the headroom", is_full=True):
                workers.create_task(self._work("invoices"))
                workers.create_task(self._work("renderings"))
                await until("the headroom ends", self._has_headroom_ended, FILL_SECONDS)
            async with phase("beyond the headroom", is_full=True):
                await asyncio.sleep(SETTLE_SECONDS)
                await self._check_reads_and_logout()
                await self._check_no_job_is_dead()
                await self._check_room_for_copy()
            async with phase("delete and compact", is_full=True):
                await self._recover()
            async with phase("after the recovery"):
                await self._check_jobs()
            self._stop.set()

    async def _prepare(self) -> None:
        for name, queue in self._queues.items():
            await asyncio.gather(*(queue.put(name) for _ in range(JOBS[name])))
        self._tokens = [(await self._sessions.create(user))[0] for user in ("ann", "bob")]
        await self._cache.set("book", 10, tags=["books"])
        await self._flags.turn_on("uploads")
        await self._limiter.check("blocked")
        await self._kv.put("config:theme", "dark")
        await patterns.chunked.put(self._kv, "video", b"frames")

    async def _upload(self) -> None:
        with suppress(QuotaExceeded):
            for number in itertools.count():
                uploads = self._kv.atomic()
                for folder in range(FOLDERS):
                    _documents(uploads, f"upload:{folder}:{number}")
                await uploads.commit()
                if number * FOLDERS * MIB > QUOTA_BYTES * 0.85:
                    await asyncio.sleep(FOLDERS * WRITE_SECONDS)

    async def _work(self, name: str) -> None:
        await self._queues[name].run(self._handle, max_attempts=1, stop=self._stop)

    async def _handle(self, job: patterns.Job[str]) -> None:
        self._starts[job.id] += 1
        if job.value == "invoices":
            async with patterns.Lock(self._kv, "invoices"):
                await self._kv.put(f"done:invoices:{job.id}", 1)
        elif job.value == "renderings":
            results = self._kv.atomic().put(f"done:renderings:{job.id}", 1)
            for part in range(RESULT_MIB if self._has_large_results else 0):
                await asyncio.sleep(WRITE_SECONDS)
                _documents(results, f"result:{job.id}:{part}")
            await job.finish(results)

    async def _recover(self) -> None:
        async def accepts_writes() -> bool:
            return all(not one.alarms for one in await self._statuses())

        self._has_large_results = False  # The remaining jobs would fill the store again.
        await self._command("delete", "--prefix", "result:")
        await self._command("delete", "--prefix", "upload:0:")
        await self._command("compact", str(await self._kv.revision()))
        await until("writes are accepted again", accepts_writes, RECOVERY_SECONDS)
        await asyncio.sleep(SETTLE_SECONDS)

    async def _command(self, *words: str) -> None:
        log.info("kvorum %s", " ".join(words))
        command = (sys.executable, "-m", "kvorum", *words, "--target", self._nodes.target)
        process = await asyncio.create_subprocess_exec(*command, stdout=sys.stderr)
        await self._expect(f"the status of kvorum {words[0]}", process.wait(), 0)

    async def _check_reads_and_logout(self) -> None:
        async def passes_limit() -> bool:
            return bool(await self._limiter.check("blocked"))

        async def log_out(token: str) -> object:
            await self._sessions.refresh(token)
            await self._sessions.destroy(token, retire=True)
            return await self._sessions.get(token)

        async def read_near() -> object:
            async with patterns.NearCache(self._kv, "config:") as near:
                entry = await near.get("config:theme")
                return entry and entry.value

        await self._expect("the check of a blocked client", passes_limit(), False)
        await self._expect("the session after a logout", log_out(self._tokens.pop()), None)
        await self._expect("the value in the near cache", read_near(), "dark")
        await self._expect("the chunked value", patterns.chunked.get(self._kv, "video"), b"frames")

    async def _check_withdrawals(self) -> None:
        await self._flags.turn_off("uploads")
        await self._cache.invalidate("books")
        await self._expect("the invalidated entry", self._cache.get("book"), None)

    async def _check_room_for_copy(self) -> None:
        for name, one in zip(NAMES, await self._statuses(), strict=True):
            sizes = (
                f"{name} uses {one.store_bytes // MIB} MiB, {one.free_bytes // MIB} MiB are free"
            )
            log.info(sizes)
            if one.free_bytes < one.store_bytes + one.min_free_bytes:
                self._drill.note(f"no copy of the store fits: {sizes}")

    async def _check_no_job_is_dead(self) -> None:
        for name, queue in self._queues.items():
            if dead := (await queue.statistics()).dead:
                self._drill.note(f"{dead} {name} are dead")

    async def _check_jobs(self) -> None:
        for name in ("invoices", "renderings"):
            await self._drain(name)
            await self._expect(
                f"the number of {name}", count_keys(self._kv, f"done:{name}:"), JOBS[name]
            )
        await self._check_no_job_is_dead()
        started, most = len(self._starts), max(self._starts.values())
        summary = f"{started} of {sum(JOBS.values())} jobs have run, each at most {most} times"
        log.info(summary)
        if started < sum(JOBS.values()) or most > MAX_STARTS:
            self._drill.note(summary)

    async def _drain(self, name: str) -> None:
        async def is_empty() -> bool:
            await asyncio.sleep(POLL_SECONDS)
            jobs = await self._queues[name].statistics()
            return not (jobs.waiting or jobs.delayed or jobs.running)

        await until(f"the {name} are done", is_empty, RECOVERY_SECONDS)

    async def _has_headroom_ended(self) -> bool:
        alarms = [alarm for one in await self._statuses() for alarm in one.alarms]
        return any(not alarm.has_headroom for alarm in alarms) and not any(
            alarm.majority_has_room for alarm in alarms
        )

    async def _statuses(self) -> list[GetStatusResponse]:
        await asyncio.sleep(POLL_SECONDS)
        admin, places = self._nodes.admin, self._nodes.places
        return [await admin.status(places[name].listen, timeout=PATIENCE_SECONDS) for name in NAMES]

    async def _expect(self, what: str, call: Awaitable[object], expected: object) -> None:
        try:
            result = await call
        except KvorumError as error:
            result = type(error).__name__
        if result != expected:
            self._drill.note(f"{what} is {result} instead of {expected}")


def _documents(atomic: kvorum.Atomic, prefix: str) -> kvorum.Atomic:
    """Add one MiB. Most of it goes to blob files, whose rewrite needs the most room."""
    for number, size in enumerate(3 * [MIB // 4] + 8 * [MIB // 32]):
        atomic.put(f"{prefix}:{number}", os.urandom(size), type="bytes")
    return atomic
