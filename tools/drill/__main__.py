"""Shows what the workers of an application see while one of three nodes fails and returns.

    python -m tools.drill --faults freeze,kill-namespace-leader --logs .kvorum/drill

The column `terms` has the Raft terms that passed in `default` and in the namespace. The exit status
is 1 if a call fails, a result is wrong, or the drill cannot finish. Slow calls do not change it.
"""

import argparse
import asyncio
import logging
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tools.drill import report
from tools.drill.application import LOG_FORMAT
from tools.drill.calls import log
from tools.drill.cluster import Fault, Role, running_cluster
from tools.drill.run import Drill


def main(arguments: Sequence[str]) -> int:
    parsed = _parser().parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="kvorum-drill-") as directory:
        logs = parsed.logs or Path(directory)
        logs.mkdir(parents=True, exist_ok=True)
        drill = asyncio.run(_run(parsed, Path(directory), logs / "workers.log"))
    print(report.table(drill.phases), *drill.findings, sep="\n")
    return 1 if drill.findings else 0


async def _run(parsed: argparse.Namespace, data: Path, log_file: Path) -> Drill:
    handlers = logging.StreamHandler(), logging.FileHandler(log_file)
    logging.basicConfig(format=LOG_FORMAT, handlers=handlers)
    log.setLevel(logging.INFO)
    log.info("writing a history of %d calls in each group", parsed.history)
    async with running_cluster(data, log_file.parent, parsed.history) as cluster:
        for place in cluster.nodes.places.values():
            log.info("%s is %s", place.name, place.address)
        drill = Drill(cluster, parsed.seconds)
        await drill.run(parsed.faults, log_file)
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
    add("--history", type=int, default=50_000, help="calls in each group before the workers start")
    add("--seconds", type=float, default=5.0, help="of a fault (freeze, namespace-leader: twice)")
    add("--logs", type=Path, help="keep the logs of the nodes and the workers in this directory")
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
