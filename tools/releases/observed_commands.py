"""Runs commands on a real cluster, and describes their exit statuses and their JSON.

    exit 1 kvorum get absent                    the exit status of a command of the scripts below
    json kvorum status .nodes[].name            a key in the output of `--json`

Releases have recorded these lines. Therefore add commands, but never change or remove one. The
output of a command must have the same keys in every run.
"""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any, Final

import typer.main
import typer.testing

import kvorum
from kvorum._programs.cli.app import app
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import sync as patterns

TIMEOUT_SECONDS: Final = 120
COMMANDS: Final[Any] = typer.main.get_command(app)

RECORDS: Final = """
put text a --text --ttl 1h --json
put bytes - --bytes --json
set number 1 --json
add number 2 --json
get text bytes number --json
history number --json
list --json
list --keys --json
list --count --json
ttl text --json
put user:1 1
usage --json
put gone 1
delete gone --json
deletions --at-least 1 --json
get absent
get text absent
put number 1 --if-absent
delete absent
history absent
ttl absent
get --no-such-option
no-such-command
"""

PATTERNS: Final = """
get full --json
flag set search --create --percentage 50 --add-user ann --json
flag set color --create --variant red=1 --variant blue=2 --weight red=50 --weight blue=50 --json
flag show color --json
flag list --json
flag explain search ann --json
flag off search --json
flag on search --json
flag delete search --json
flag show absent
queue put mails 1 --json
queue work mails json:loads --max-attempts 1 --until-empty --json
queue dead mails --json
queue retry mails --all --json
queue put mails 2 --delay 1h
queue status mails --json
queue status reports {job} --json
queue list --json
queue cancel reports {job} --json
queue cancel reports {job}
queue delete mails --all-dead --json
queue purge digests --json
queue schedule digests daily 1 --every 1d --json
queue schedules reports --json
queue unschedule reports daily --json
queue unschedule reports daily
lock show held --json
lock list --json
lock show absent
lock run free --json -- sh -c 'exit 7'
lock run held --wait 0 -- true
lock run free -- /
lock run free -- no-such-program
lock run lost -- {kvorum} delete --prefix lock:lost:
rate-limit show api ann --limit 5 --window 1h --json
rate-limit reset api ann --limit 5 --window 1h --json
rate-limit reset api ann --limit 5 --window 1h
session list ann --json
session end ann --json
session end ann
cache invalidate pages home --json
cache invalidate absent home
collection check --json
stream append chat 1 --ttl 1h --json
stream read chat --json
stream list --json
stream delete chat --json
stream delete chat
stream read chat
"""

OPERATIONS: Final = """
certs list --dir cluster/certs --json
namespace create shop --json
role set reader --read a: --write b: --json
role set reader --read a: --namespace shop --json
role show reader --json
role list --json
user add ann --role reader
token add ann
user list --json
auth whoami --json
namespace create spread --partitions 2 --json
namespace set shop --quota 1GiB --json
namespace show spread --key a --json
namespace list --json
namespace pause --json
namespace resume --json
put item 1 --namespace spread
put item 1 --namespace shop
history item --namespace spread --json
status --json
cluster status --json
verify --json
compact 2 --json
snapshot save saved.snap --json
snapshot verify saved.snap --json
snapshot verify cluster/cluster.json
namespace restore copy saved.snap --from shop --json
namespace recover shop --yes --json
namespace drop shop --yes --json
member list --json
cluster add --json
member add 127.0.0.1:{port} --name n9 --learner --json
"""

WITHOUT_CLUSTER: Final = """
snapshot restore saved.snap --data-dir restored --advertise 127.0.0.1:{port} --json
recover --data-dir restored --force-new-cluster --yes --json
member set-address --data-dir restored n1=127.0.0.1:{other_port} --json
init --data-dir fresh --advertise 127.0.0.1:{port} --json
node n1 --data-dir fresh --listen 127.0.0.1:{port} --check-config
node n1 --data-dir fresh --listen 127.0.0.1:{port} --tick-ms 0
"""

FRESH_NODE: Final = "node n1 --data-dir fresh --listen 127.0.0.1:{port}"

UNTIL_SIGNAL: Final = (
    ("watch number --since 3 --previous --json", signal.SIGINT),
    ("watch number --since 1", signal.SIGTERM),
    ("console --port 0 --no-browser --json", signal.SIGTERM),
    ("etcd --listen 127.0.0.1:0 --http-listen 127.0.0.1:0 --json", signal.SIGTERM),
)
"""These commands get the signal after their first line."""

OWN_PROCESS: Final = ("lock run", "queue work", "node")
"""These commands handle signals or end their process. For the others, a process is too slow."""


class Terminal:
    """Runs commands. Their `{names}` stand for values that differ between runs."""

    def __init__(self) -> None:
        port, other_port = free_ports(2)
        program = shlex.join([sys.executable, "-m", "kvorum"])
        self.names: dict[str, Any] = {"kvorum": program, "port": port, "other_port": other_port}

    def script(self, commands: str) -> Iterator[str]:
        for command in commands.strip().splitlines():
            if command.startswith(OWN_PROCESS):
                with self._start(command) as process:
                    output, errors = process.communicate(timeout=TIMEOUT_SECONDS)
                status = process.returncode
            else:
                ran = typer.testing.CliRunner().invoke(app, self._words(command), input=b"\xff")
                status, output, errors = ran.exit_code, ran.stdout, ran.stderr
            print(f"$ kvorum {command}\n{errors}", end="", file=sys.stderr)
            yield from _describe(command, status, errors if "lock run" in command else output)

    def until_key(self, command: str, key: str) -> list[str]:
        """Repeat a command until the cluster is in the state in which the output has this key."""
        deadline = time.monotonic() + TIMEOUT_SECONDS / 3
        while True:
            lines = list(self.script(command))
            if any(line.endswith(f" {key}") for line in lines) or time.monotonic() > deadline:
                return lines
            time.sleep(0.5)

    def until_signal(self, command: str, number: signal.Signals) -> Iterator[str]:
        with self._start(command) as process:
            try:
                stream = process.stderr if command.startswith("node") else process.stdout
                output = stream.readline() if stream else ""
                process.send_signal(number)
                process.communicate(timeout=TIMEOUT_SECONDS)
            finally:
                process.kill()
        return _describe(f"{command} # {number.name}", process.returncode, output)

    def _start(self, command: str) -> subprocess.Popen[str]:
        words, pipe = [sys.executable, "-m", "kvorum", *self._words(command)], subprocess.PIPE
        return subprocess.Popen(words, stdout=pipe, stderr=pipe, text=True)

    def _words(self, command: str) -> list[str]:
        words = shlex.split(command.format_map(self.names), comments=True)
        name, found = _find(command)
        if "--timeout" not in words and any("--timeout" in one.opts for one in found.params):
            words.insert(len(name), f"--timeout={TIMEOUT_SECONDS}")  # The machine may be busy.
        return words


def _find(command: str) -> tuple[list[str], Any]:
    """The words of the name of a command, and its definition."""
    name, found = [], COMMANDS
    for word in command.split():
        if word not in getattr(found, "commands", ()):
            break
        name.append(word)
        found = found.commands[word]
    return name, found


def _describe(command: str, status: int, output: str) -> Iterator[str]:
    yield f"exit {status} kvorum {command}"
    if "--json" in command:
        name = " ".join(_find(command)[0])
        while output := output.strip():
            document, end = json.JSONDecoder().raw_decode(output)
            yield from (f"json kvorum {name} {path}" for path in key_paths(document))
            output = output[end:]


def key_paths(value: Any, path: str = "") -> Iterator[str]:
    """The path of each key in a JSON document, in the notation of jq."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{path}.{key}"
            yield from key_paths(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from key_paths(inner, f"{path or '.'}[]")


def _patterns(terminal: Terminal, kv: kvorum.SyncKV) -> list[str]:
    entries = [kvorum.IndexEntry("by-hand", "a", unique=True)]
    kv.put("full", 1, metadata=b"a", index_entries=entries, lease=kv.leases.grant(ttl=3600))
    terminal.names["job"] = patterns.Queue(kv, "reports").put("sales")
    patterns.Queue(kv, "reports").schedule("daily", "sales", cron="30 9 29 2 *")
    patterns.RateLimiter(kv, "api", limit=5, window=3600).check("ann")
    patterns.SessionStore(kv, ttl=3600).create("ann")
    patterns.Cache(kv, "pages", ttl=3600).set("home", "text", tags=["home"])
    lock = patterns.Lock(kv, "held", ttl=3600)
    with ThreadPoolExecutor() as threads, lock:
        waiter = threads.submit(patterns.Lock(kv, "held", ttl=3600).acquire)
        while not lock.line().waiting and not waiter.done():
            time.sleep(0.01)
        return list(terminal.script(PATTERNS))


def _top(terminal: Terminal, kv: kvorum.SyncKV) -> list[str]:
    """The tables of the busiest keys have rows only if a call arrives during the interval."""
    is_done = threading.Event()

    def read() -> None:
        while not is_done.wait(0.01):
            kv.get("user:1")

    with ThreadPoolExecutor() as threads:
        threads.submit(read)
        try:
            return terminal.until_key("top --once --interval 0.5 --json", ".busiest.keys[].name")
        finally:
            is_done.set()


def observe() -> Iterator[str]:
    """Creates files in the current folder, and changes the environment of this process."""
    # The runner would convert all commands for each call, which takes longer than most commands.
    vars(typer.testing)["_get_command"] = cache(vars(typer.testing)["_get_command"])
    signal.signal(signal.SIGINT, signal.default_int_handler)  # Commands inherit an ignored signal.
    os.environ["KVORUM_CLUSTER_DIR"] = "cluster"
    terminal = Terminal()
    try:
        yield from terminal.script("cluster up --nodes 1 --base-port 0 --tls --json")
        files = {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"}
        os.environ |= {f"KVORUM_TLS_{one}": f"cluster/certs/{file}" for one, file in files.items()}
        yield from terminal.script(RECORDS)
        [node] = json.loads(Path("cluster/cluster.json").read_text("utf-8"))["nodes"]
        with kvorum.open_sync(node["address"], timeout=TIMEOUT_SECONDS) as kv:
            yield from _patterns(terminal, kv)
            yield from _top(terminal, kv)
        for command, number in UNTIL_SIGNAL:
            yield from terminal.until_signal(command, number)
        yield from terminal.script(OPERATIONS)
    finally:
        stopped = list(terminal.script("cluster down"))
    yield from stopped
    yield from terminal.script("status --timeout 0.1\ntop --once --interval 0.1")
    for name in files:
        del os.environ[f"KVORUM_TLS_{name}"]
    yield from terminal.script(WITHOUT_CLUSTER)
    yield from terminal.until_signal(FRESH_NODE, signal.SIGTERM)
    with socket.create_server(("127.0.0.1", terminal.names["port"])):
        yield from terminal.script(f"{FRESH_NODE} # the port is in use")
    Path("restored/CORRUPT").write_text("a damaged file", "utf-8")
    yield from terminal.script("node n1 --data-dir restored --listen 127.0.0.1:{other_port}")
    with kvorum.open_sync("./directory", timeout=TIMEOUT_SECONDS):
        yield from terminal.script("status --target ./directory --json")
