"""A process that ends gives up its locks and terms, but never while their blocks can still run.

All TTLs are longer than the deadline of a test, so a record only disappears by a handover. The
programs have five times the usual time for it, because the machine can be busy.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import kvorum
from kvorum import SyncKV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns.sync import Election, Lock
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.disk, pytest.mark.cluster]

BEGINNING = """
import asyncio, faulthandler, hashlib, os, signal, sys, threading, time
import kvorum
from kvorum import patterns
from kvorum._base.threads import exit_hooks
from kvorum.patterns.sync import Election, Lock

exit_hooks._WAIT_SECONDS *= 5
exit_hooks._EXIT_SECONDS *= 5
target = os.environ["KVORUM_TARGET"]

def say(text):
    os.write(1, f"{text}\\n".encode())

def hold(work=lambda: time.sleep(600), name="a"):
    with Lock(kvorum.open_sync(target), name, ttl=600):
        say("held")
        work()

def hold_in_thread(*arguments):
    threading.Thread(target=hold, args=arguments, daemon=True).start()
"""

type Process = subprocess.Popen[str]
type Start = Callable[..., Process]


@pytest.fixture
def store(three_nodes: LocalCluster) -> Iterator[SyncKV]:
    with kvorum.open_sync(three_nodes.target, timeout=30) as kv:
        yield kv


@pytest.fixture
def start(three_nodes: LocalCluster, tmp_path: Path) -> Iterator[Start]:
    """Starts a program, or a server with it, and waits until it has printed "held"."""
    processes: list[Process] = []

    def starting(program: str, server: str = "", *, first: str = "", target: str = "") -> Process:
        (tmp_path / "program.py").write_text(first + BEGINNING + program)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            process = subprocess.Popen(
                [sys.executable, "-m", *(server or "program").format(fd=listener.fileno()).split()],
                cwd=tmp_path,
                env=os.environ
                | {"KVORUM_TARGET": target or three_nodes.target}
                | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(tmp_path)),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
        processes.append(process)
        assert said(process) == "held"
        return process

    yield starting
    for process in processes:
        with process, suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def said(process: Process) -> str:
    return process.stdout.readline().strip()


def terminate(process: Process) -> int:
    process.terminate()
    return process.wait(DEADLINE_SECONDS)


def is_handed_over(store: SyncKV, name: str = "a") -> bool:
    return all(store.ttl(entry.key) <= 1 for entry in store.list(f"lock:{name}:"))


def keeps_its_ttl(store: SyncKV, name: str = "a") -> bool:
    (entry,) = store.list(f"lock:{name}:")
    return store.ttl(entry.key) > 300


HOLDERS = {
    "blocking": "hold()",
    "uvloop": """
async def main():
    async with kvorum.open(target) as kv, patterns.Lock(kv, "a", ttl=600):
        say("held")
        await asyncio.sleep(600)
import uvloop; uvloop.run(main())
""",
    "without a block": """
Lock(kvorum.open_sync(target), "a", ttl=600).acquire()
import gc; gc.collect()
say("held")
input()
""",
    "asyncio": """
async def main():
    async with kvorum.open(target) as kv, patterns.Lock(kv, "a", ttl=600):
        say("held")
        await asyncio.sleep(600)
asyncio.run(main())
""",
    "child of multiprocessing in Python 3.13": "import atexit; atexit._clear(); hold()",
    "again and again": """
lock = Lock(kvorum.open_sync(target), "a", ttl=600)
with Lock(kvorum.open_sync(target), "b", ttl=600):
    threading.Timer(0.2, say, ["held"]).start()
    while True:
        with lock:
            pass
""",
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_sigterm_ends_a_holder_as_before_and_frees_its_lock(
    store: SyncKV, start: Start, holder: str
) -> None:
    assert terminate(start(HOLDERS[holder])) == -signal.SIGTERM
    assert is_handed_over(store)


def test_the_lock_of_another_thread_needs_a_handler(store: SyncKV, start: Start) -> None:
    program = "hold_in_thread(); time.sleep(600)"
    handler = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))\n"
    assert terminate(start(handler + program)) == 143
    assert is_handed_over(store)
    assert terminate(start(program)) == -signal.SIGTERM
    assert keeps_its_ttl(store)


def test_a_holder_under_gevent_hands_over(store: SyncKV, start: Start) -> None:
    process = start("hold()", first="from gevent import monkey; monkey.patch_all()")
    assert terminate(process) == -signal.SIGTERM
    assert is_handed_over(store)


@pytest.mark.parametrize(
    ("program", "status"), [("hold()", -signal.SIGTERM), ("hold_in_thread(); input()", 0)]
)
def test_the_owner_of_a_directory_hands_over(
    start: Start, tmp_path: Path, program: str, status: int
) -> None:
    process = start(program, target=str(tmp_path / "data"))
    if status:
        process.terminate()
    process.communicate("\n")
    assert process.returncode == status
    with kvorum.open_sync(tmp_path / "data") as kv:
        assert is_handed_over(kv)


def test_a_leader_and_a_waiting_candidate_give_up_their_places(store: SyncKV, start: Start) -> None:
    program = """
kv = kvorum.open_sync(target)
def lead():
    for term in Election(kv, "a", ttl=600):
        with term:
            time.sleep(600)
def wait_for(candidates):
    while len(kv.list("election:a:")) < candidates:
        time.sleep(0.01)
threading.Thread(target=lead).start()
wait_for(1)
threading.Thread(target=lambda: wait_for(2) or say("held")).start()
lead()
"""
    assert terminate(start(program)) == -signal.SIGTERM
    for term in Election(store, "a"):
        assert term.is_current
        break


@pytest.mark.parametrize(
    ("step", "status"),
    [("time.sleep(0.001)", -signal.SIGTERM), ("ctypes.PyDLL(None).sleep(100)", 1)],
    ids=["python", "keeps the GIL"],
)
def test_the_next_holder_begins_only_when_the_process_is_gone(
    store: SyncKV, start: Start, step: str, status: int
) -> None:
    """The block begins its work when the handover does, which is the worst moment."""
    program = f"""
import ctypes
from kvorum.patterns.shared.leases import Lease
exit_hooks._GONE_SECONDS *= 5
shorten, shortened = Lease._shorten, threading.Event()
async def shorten_and_work(*arguments):
    await shorten(*arguments)
    shortened.set()
    await asyncio.sleep(600)
Lease._shorten = shorten_and_work
def work():
    shortened.wait()
    while True:
        {step}
hold(work)
"""
    process = start(program)
    process.terminate()
    assert Lock(store, "a", wait=DEADLINE_SECONDS).acquire() is not None
    process.kill()  # This changes nothing if the process has already got its last signal.
    assert process.wait() == status


def test_a_process_ends_although_the_store_does_not_answer(store: SyncKV, start: Start) -> None:
    program = """
async def main():
    async with kvorum.open(target) as kv, patterns.Lock(kv, "a", ttl=600):
        say("held")
        time.sleep(600)
asyncio.run(main())
"""
    assert terminate(start(program)) == -signal.SIGTERM
    assert keeps_its_ttl(store)


@pytest.mark.parametrize("is_first", [True, False], ids=["set before", "set in the block"])
@pytest.mark.parametrize("handler", ["lambda *_: say('handled')", "signal.SIG_IGN"])
def test_a_handler_of_the_program_stays_in_charge(
    store: SyncKV, start: Start, handler: str, *, is_first: bool
) -> None:
    program = f"""
def set_handler():
    signal.signal(signal.SIGTERM, {handler})
def work():
    {is_first} or set_handler()
    signal.raise_signal(signal.SIGTERM)
    time.sleep(0.2)
    say("working")
    input()
{is_first} and set_handler()
hold(work)
signal.raise_signal(signal.SIGTERM)
"""
    process, handled = start(program), ["handled"] * ("say" in handler)
    assert [said(process) for _ in range(len(handled) + 1)] == [*handled, "working"]
    assert keeps_its_ttl(store)
    assert process.communicate("\n")[0].split() == handled
    assert process.returncode == 0


def test_native_code_does_not_delay_sigterm_after_the_last_release(start: Start) -> None:
    program = """
with Lock(kvorum.open_sync(target), "a"):
    pass
say("held")
hashlib.pbkdf2_hmac("sha1", b"", b"", 2**31 - 1)
"""
    assert terminate(start(program)) == -signal.SIGTERM


@pytest.mark.parametrize(
    "program",
    [
        "register(); hold()",
        "with Lock(kvorum.open_sync(target), 'a'): register(); say('held'); time.sleep(600)",
        "with Lock(kvorum.open_sync(target), 'a'): register()\nsay('held'); time.sleep(600)",
    ],
    ids=["before", "in the block", "released"],
)
def test_sigterm_ends_a_program_that_uses_faulthandler(
    start: Start, tmp_path: Path, program: str
) -> None:
    register = """
def register():
    faulthandler.register(signal.SIGTERM, open("stack", "w"), chain=True)
"""
    assert terminate(start(register + program, target="memory:")) == -signal.SIGTERM
    if program.startswith("register"):  # Python does not report this handler.
        assert "in hold" in (tmp_path / "stack").read_text()


def test_a_program_that_starts_after_the_signal_does_not_ignore_it(start: Start) -> None:
    program = """
def work():
    signal.raise_signal(signal.SIGTERM)
    os.execlp("sh", "sh", "-c", "kill $$; echo ignored")
hold(work)
"""
    process = start(program)
    assert (said(process), process.wait()) == ("", -signal.SIGTERM)


def test_a_forked_process_gives_up_only_its_own_locks(store: SyncKV, start: Start) -> None:
    program = """
def fork(work, is_ready=lambda: True):
    if not (child := os.fork()):
        work()
    while not is_ready():
        time.sleep(0.01)
    os.kill(child, signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

kv = kvorum.open_sync(target)
with Lock(kv, "a", ttl=600):
    at_once = fork(lambda: time.sleep(600))
    holder = fork(lambda: Lock(kv, "b", ttl=600).acquire() and time.sleep(600),
                  lambda: kv.list("lock:b:"))
    say(f"held\\n{at_once} {holder}")
    time.sleep(600)
"""
    process = start(program)
    assert said(process) == "-15 -15"
    assert is_handed_over(store, "b")
    assert keeps_its_ttl(store)
    assert terminate(process) == -signal.SIGTERM
    assert is_handed_over(store)


def test_at_an_exit_a_daemon_thread_keeps_its_lock_until_all_handlers_have_run(
    store: SyncKV, start: Start
) -> None:
    first = "import atexit; atexit.register(lambda: (say('exiting'), input()))"
    process = start("hold_in_thread(); input(); sys.exit(3)", first=first)
    print(file=process.stdin, flush=True)
    assert said(process) == "exiting"
    assert keeps_its_ttl(store)
    process.communicate("\n")
    assert process.returncode == 3
    assert is_handed_over(store)


def test_a_worker_finishes_its_job_under_a_lock(store: SyncKV, start: Start) -> None:
    program = """
from kvorum.patterns.sync import Queue
kv = kvorum.open_sync(target)
def handle(job):
    say("held")
    input()
    time.sleep(0.2)
    say(held.is_held and held.seconds_left > 300)
with Lock(kv, "a", ttl=600) as held:
    Queue(kv, "jobs").put(1)
    Queue(kv, "jobs").run(handle)
"""
    process = start(program)
    process.terminate()
    assert (process.communicate("\n")[0], process.returncode) == ("True\n", 0)
    assert not store.list("lock:")


WSGI = "hold_in_thread()\ndef application(environ, respond): ..."
ASGI = """
from contextlib import asynccontextmanager
from starlette.applications import Starlette

async def lead(kv):
    async with patterns.Lock(kv, "a", ttl=600):
        say("held")
        await asyncio.sleep(600)

@asynccontextmanager
async def lifespan(app):
    async with kvorum.open(target) as kv:
        leading = asyncio.create_task(lead(kv))
        yield
        leading.cancel()
        await asyncio.wait([leading])
        say("shut down")

application = Starlette(lifespan=lifespan)
"""
GUNICORN = "gunicorn program:application --bind fd://{fd}"


@pytest.mark.parametrize(
    ("program", "server", "status", "last_words"),
    [
        (WSGI, GUNICORN, 0, ""),
        (WSGI, f"{GUNICORN} --worker-class gevent", 0, ""),
        (ASGI, "uvicorn program:application --fd {fd}", -signal.SIGTERM, "shut down"),
    ],
    ids=["gunicorn", "gunicorn-gevent", "uvicorn"],
)
def test_a_web_server_shuts_down_as_before_and_hands_over(
    store: SyncKV, start: Start, *, program: str, server: str, status: int, last_words: str
) -> None:
    process = start(program, server)
    assert (terminate(process), said(process)) == (status, last_words)
    assert is_handed_over(store)
