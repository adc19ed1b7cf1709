"""A directory moves between this platform and the one of OTHER_PYTHON, after crashes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

OTHER_PYTHON = os.environ.get("OTHER_PYTHON", "")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not OTHER_PYTHON, reason="run `make test-windows` or `make test-arm`"),
]

VISIT = """
import os, sys, kvorum
visit, ending = int(sys.argv[1]), sys.argv[2]

def value(number):
    return bytes(range(256)) * (1 if number % 30 else 1000) + str(number).encode()

kv = kvorum.open_sync("./Müller 日本/data", type="bytes", timeout=120)
if visit == 0:
    kv.namespaces.create("other")
for store in kv, kv.namespace("other"):
    assert [one.value for one in store.scan("")] == [value(old) for old in range(visit * 30)]
    for number in range(visit * 30, visit * 30 + 30):
        store.put(f"{number:03}", value(number))
if ending == "close":
    kv.close()
print("written", flush=True)
os._exit(0)
"""


@pytest.mark.parametrize("first", ["this", "other"])
def test_each_platform_reads_all_writes_of_the_other(first: str, tmp_path: Path) -> None:
    """After a crash, the last writes are only in the write-ahead log."""
    (tmp_path / "visit.py").write_text(VISIT, "utf-8")
    pythons = [sys.executable, OTHER_PYTHON][:: 1 if first == "this" else -1]
    for visit, ending in enumerate(["crash", "crash", "close", "close", "close"]):
        command = [pythons[visit % 2], "visit.py", str(visit), ending]
        ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert (ran.stdout, ran.stderr) == ("written\n", ""), ran.stderr
