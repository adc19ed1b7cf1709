"""Programs that fork, use threads or handle signals, with a store that they have opened before."""

import pytest

from tests.support.library_programs import Runner

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

BEGINNING = """
    import os
    import threading
    import time

    import kvorum

    kv = kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=30)
    kv.put("settings", {"factor": 2})
"""

POLLING = """
    def poll_settings():
        while True:
            kv.get("settings")

    threading.Thread(target=poll_settings, daemon=True).start()

    def double(number):
        kv.add("done")
        time.sleep(0.15)  # long enough for the thread of the parent to get a blocking session
        return number * kv.get_value("settings")["factor"]
"""

PROGRAMS = {
    "a pool that replaces its workers beside a thread that reads": (
        POLLING,
        """
        import multiprocessing

        with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
            print(pool.map(double, range(6), chunksize=1), kv.get_value("done"))
        """,
        ["[0, 2, 4, 6, 8, 10] 6"],
    ),
    "an executor of processes beside a thread that reads": (
        POLLING,
        """
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor

        print(double(5))
        with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as executor:
            print(list(executor.map(double, range(3))))
        """,
        ["10", "[0, 2, 4]"],
    ),
    "a subprocess and the exit beside a thread that reads": (
        POLLING,
        """
        import subprocess

        print(double(1), subprocess.getoutput("echo converted"), double(2))
        """,
        ["2 converted 4"],
    ),
    "a time limit by an alarm": (
        """
        import signal

        class TimeLimit(Exception):
            pass

        def interrupt(*_):
            raise TimeLimit

        signal.signal(signal.SIGALRM, interrupt)
        """,
        """
        results = []
        for number in range(20):
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.005 + number / 1000)
                while True:
                    kv.add("progress")
            except TimeLimit:
                kv.put("progress", -number)
            results.append(kv.get_value("progress"))
        print(results == [-number for number in range(20)])
        """,
        ["True"],
    ),
}


@pytest.mark.parametrize(("setup", "program", "lines"), PROGRAMS.values(), ids=PROGRAMS)
def test_python(python: Runner, setup: str, program: str, lines: list[str]) -> None:
    assert python(BEGINNING, setup, program) == lines
