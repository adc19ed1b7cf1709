"""Injects faults into a cluster of real processes, and checks the guarantees of kvorum.

    python -m tools.chaos --minutes 10 --nodes 9 --seed 7 --faults kill-leader,partition

The exit status is 0 if all checks succeed, 1 if a check fails or if the run proves nothing, and 2
if the command line is wrong. architecture/testing.md describes the checks, and
tools/README.md the faults and the report.
"""

import argparse
import asyncio
import os
import random
import shutil
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from tools.chaos import netns, report
from tools.chaos.faults import FAULTS
from tools.chaos.judge import judge
from tools.chaos.network import Network
from tools.chaos.proxies import Proxies
from tools.chaos.run import Options, Outcome, run_on

SPARE_NODES: Final = 6
"""The number of members that can be replaced in one run."""
NODE_FLAGS: Final = "--log-max-bytes 131072 --snapshot-rate-bytes 1MiB --rebuild-after-seconds 5"
"""Followers that were down need snapshots, and the replicas of some are rebuilt elsewhere."""


def main(arguments: Sequence[str]) -> int:
    parsed = _parser().parse_args(arguments)
    faults = tuple(parsed.faults.split(","))
    if unknown := sorted(set(faults) - set(FAULTS)):
        _parser().error(f"there is no fault {', '.join(unknown)}; there are {', '.join(FAULTS)}")
    if parsed.nodes < 3:
        _parser().error("a cluster that survives a fault has at least 3 nodes")
    inside = os.environ.get(netns.INSIDE, "")
    if not inside and parsed.network != "proxies":
        lacking = netns.missing()
        if not lacking:
            return netns.run_inside("tools.chaos", arguments, parsed.nodes + SPARE_NODES)
        if parsed.network == "namespaces":
            _parser().error(lacking)
        print(f"no network namespaces here ({lacking}): nodes are joined by proxies", flush=True)
    options = Options(
        seconds=parsed.minutes * 60,
        nodes=parsed.nodes,
        faults=faults,
        seed=random.randrange(10**6) if parsed.seed is None else parsed.seed,
        directory=parsed.directory,
        clients=parsed.clients,
        calls_per_second=parsed.calls_per_second,
        node_flags=tuple(parsed.node_flags.split()),
        has_namespaces=not parsed.only_default,
    )
    return _run(options, inside, keep=parsed.keep)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tools.chaos",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--minutes", type=float, default=2.0, help="how long faults strike")
    add("--nodes", type=int, default=6, help="members of the cluster")
    add("--only-default", action="store_true", help="create no namespaces")
    add("--faults", default=",".join(FAULTS), help="which ones, comma-separated")
    add("--seed", type=int, help="of order, targets and lengths of the faults; drawn if not given")
    add("--directory", type=Path, default=Path(".kvorum/chaos"), help="for the report")
    add("--keep", action="store_true", help="keep histories and logs, also of a run that passes")
    add("--clients", type=int, default=3, help="client processes; the third reaches only one node")
    add("--calls-per-second", type=float, default=300.0, help="of all clients together")
    add("--network", choices=["auto", "namespaces", "proxies"], default="auto")
    add("--node-flags", default=NODE_FLAGS, help="for `kvorum node`")
    return parser


def _run(options: Options, prefix: str, *, keep: bool) -> int:
    options.directory.mkdir(parents=True, exist_ok=True)
    # Histories of an earlier run must not be checked as part of this one.
    report.remove_histories(options.directory)
    report.remove(options.directory, *report.REPORTS)
    shutil.rmtree(options.directory / "nodes", ignore_errors=True)
    print(f"seed {options.seed}, {options.nodes} nodes, {options.directory}", flush=True)
    outcome = asyncio.run(_carry_out(options, prefix))
    judgements = {name: judge(evidence) for name, evidence in outcome.evidence.items()}
    passed = not report.findings(judgements)
    print(report.write(options, outcome, judgements), flush=True)
    shutil.rmtree(options.directory / "nodes", ignore_errors=True)
    if passed and not keep and not outcome.log_lines["tracebacks"]:
        report.remove_histories(options.directory)
    else:
        print(f"histories and logs are kept in {options.directory}", flush=True)
    return 0 if passed else 1


async def _carry_out(options: Options, prefix: str) -> Outcome:
    names = netns.node_names(options.nodes + SPARE_NODES)

    @asynccontextmanager
    async def join(pid_of: Callable[[str], int | None]) -> AsyncIterator[Network]:
        if prefix:
            yield netns.NetworkNamespaces(prefix, len(names))
        else:
            async with Proxies(names, pid_of) as proxies:
                yield proxies

    return await run_on(options, join, may_mount=bool(prefix), progress=_print)


def _print(progress: str) -> None:
    print(f"  {progress}", flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
