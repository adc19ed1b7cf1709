"""Shows what the workers of an application see while one of three nodes fails and returns.

    python -m tools.drill --faults freeze,kill-namespace-leader --logs .kvorum/drill
    python -m tools.drill --full-store

The column `terms` has the Raft terms that passed in `default` and in the namespace. `refused`
counts the writes that a full store has refused, and `left` the locks and leases that remain after
their release. The exit status is 1 if a call fails, a result is wrong, something is left behind, or
the drill cannot finish. Slow calls do not change it.
"""

import argparse
import asyncio
import logging
import os
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import kvorum
from tools.chaos.nodes import PATIENCE_SECONDS
from tools.drill import report
from tools.drill.application import LOG_FORMAT
from tools.drill.calls import log
from tools.drill.cluster import Fault, Role, running_cluster
from tools.drill.full_store import FullStore
from tools.drill.run import Drill

INSIDE: Final = "KVORUM_DRILL_INSIDE"
"""Set in the mount namespace, whose small disks disappear with its last process."""
THREADS: Final = 16
"""Each thing that a blocking worker holds needs a thread."""


def main(arguments: Sequence[str]) -> int:
    parsed = _parser().parse_args(arguments)
    if parsed.full_store and INSIDE not in os.environ:
        command = ["unshare", "--mount", sys.executable, "-m", "tools.drill", *arguments]
        os.execvpe(command[0], command, {**os.environ, INSIDE: "1"})
    with tempfile.TemporaryDirectory(prefix="kvorum-drill-") as directory:
        logs = parsed.logs or Path(directory)
        logs.mkdir(parents=True, exist_ok=True)
        drill = asyncio.run(_run(parsed, Path(directory), logs / "workers.log"))
    print(report.table(drill.phases), *drill.findings, sep="\n")
    return 1 if drill.findings else 0


async def _run(parsed: argparse.Namespace, data: Path, log_file: Path) -> Drill:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    handlers = logging.StreamHandler(), logging.FileHandler(log_file)
    logging.basicConfig(format=LOG_FORMAT, handlers=handlers)
    log.setLevel(logging.INFO)
    log.info("writing a history of %d calls in each group", parsed.history)
    async with running_cluster(
        data, log_file.parent, parsed.history, small_disks=parsed.full_store
    ) as cluster:
        for place in cluster.nodes.places.values():
            log.info("%s is %s", place.name, place.address)
        drill = Drill(cluster, parsed.seconds)
        if parsed.full_store:
            async with kvorum.open(cluster.nodes.target, timeout=PATIENCE_SECONDS) as kv:
                await drill.run(FullStore(drill, cluster, kv).run, log_file)
        else:
            await drill.run(lambda: drill.inject_all(parsed.faults), log_file)
    return drill


def _faults(text: str) -> list[tuple[Fault, Role]]:
    selected = []
    for word in text.split(","):
        found = [(one, role) for one in Fault for role in Role if f"-{word}-" in f"-{one}-{role}-"]
        if not found:
            raise argparse.ArgumentTypeError(f"there is no fault {word!r}: see --help")
        selected += found
    return selected


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tools.drill",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    choices = f"comma-separated faults, roles ({', '.join(Role)}), or pairs such as kill-follower"
    add("--faults", type=_faults, default=",".join(Fault), help=choices)
    add("--full-store", action="store_true", help="fill the store instead; needs root and 3 GiB")
    add("--history", type=int, default=50_000, help="calls in each group before the workers start")
    add("--seconds", type=float, default=5.0, help="of a fault (freeze, namespace-leader: twice)")
    add("--logs", type=Path, help="keep the logs of the nodes and the workers in this directory")
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
