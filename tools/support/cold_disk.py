"""Runs a command whose nodes read from a slow disk, and have almost no cache.

    python -m tools.support.cold_disk python -m tools.chaos
    python -m tools.support.cold_disk python -m tools.drill

These runs keep all their data in write buffers, so a delay of the system calls would have no
effect. Instead, each node process gets a model around its engine: a row stays cached for a short
time, and reading any other row takes LATENCY_SECONDS. The load may be too low to start prefetching,
so the nodes switch it on and off by the clock. The command fails if no node has prefetched a row.
"""

import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from unittest.mock import patch

from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum_node.load import DiskWaits
from kvorum_node.storage.engine import Family, RowKey
from kvorum_node.storage.rocks import RocksEngine

LATENCY_SECONDS: Final = 0.001
CACHED_SECONDS: Final = 0.25
COLD_FAMILIES: Final = (Family.DATA, Family.INDEX, Family.LIMIT, Family.VALUE)

_SITE_CUSTOMIZE: Final = """\
import runpy, sys
if "node" in sys.orig_argv:
    runpy.run_path({module!r})["install"]({counter!r})
"""


def install(counter: str) -> None:
    """Slow down the engines of this process. Each prefetched row adds a byte to the file."""
    get, get_cached, load = RocksEngine.get, RocksEngine.get_cached, RocksEngine.load
    cached_until: dict[RowKey, float] = {}
    file = os.open(counter, os.O_WRONLY | os.O_APPEND)

    def is_cold(row: RowKey) -> bool:
        return row[0] in COLD_FAMILIES and cached_until.get(row, 0) < time.monotonic()

    def wait_for(*rows: RowKey) -> None:
        for row in filter(is_cold, rows):
            select.select([], [], [], LATENCY_SECONDS)  # `time.sleep` fails under libfaketime.
            cached_until[row] = time.monotonic() + CACHED_SECONDS

    def slow_get(engine: RocksEngine, family: Family, key: bytes) -> bytes | None:
        wait_for((family, key))
        return get(engine, family, key)

    def get_if_warm(engine: RocksEngine, family: Family, key: bytes) -> bytes | Declined | None:
        return DECLINED if is_cold((family, key)) else get_cached(engine, family, key)

    def slow_load(engine: RocksEngine, rows: Sequence[RowKey]) -> list[bytes | None]:
        wait_for(*rows)
        os.write(file, bytes(len(rows)))
        return load(engine, rows)

    patch.multiple(RocksEngine, get=slow_get, get_cached=get_if_warm, load=slow_load).start()
    patch.object(DiskWaits, "are_long", lambda _: (time.monotonic() + os.getpid()) % 5 > 1).start()


def main(command: Sequence[str]) -> int:
    if not command or command[0].startswith("-"):
        print(__doc__)
        return 2
    with tempfile.TemporaryDirectory(prefix="kvorum-") as directory:
        counter = Path(directory, "rows")
        counter.touch()
        hook = _SITE_CUSTOMIZE.format(module=__file__, counter=str(counter))
        Path(directory, "sitecustomize.py").write_text(hook, encoding="utf-8")
        path = os.pathsep.join(filter(None, (directory, os.environ.get("PYTHONPATH"))))
        ran = subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, check=False)
        rows = counter.stat().st_size
    print(f"the nodes have prefetched {rows:,} rows")
    return ran.returncode or int(not rows)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
