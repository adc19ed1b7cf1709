"""Many forks beside threads that read, write and watch."""

import pytest

from tests.support.library_programs import Runner

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PROGRAM = """
    import os
    import threading
    import time

    import kvorum

    kv = kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=30)
    kv.put("settings", 1)
    ended, sums, seen = threading.Event(), [], []
    watch = kv.watch(key="sum")
    watch.begin()

    def read():
        while not ended.wait(0.003):
            kv.get("settings")

    def write():
        while not ended.wait(0.007):
            sums.append(kv.add("sum"))

    def follow():
        while (change := next(watch)).entry is not None:
            seen.append(change.entry.value)

    threads = [threading.Thread(target=work, daemon=True) for work in (read, write, follow)]
    for thread in threads:
        thread.start()
    for number in range(100):
        time.sleep(number % 5 * 0.04)  # The fork meets the connections in different states.
        if (child := os.fork()) == 0:
            try:
                kv.add("children")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
    ended.set()
    for thread in threads[:2]:
        thread.join()
    kv.delete("sum")
    threads[2].join()
    print(kv.get_value("children"), sums == seen == list(range(1, len(sums) + 1)))
"""


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_each_child_works_and_the_threads_miss_nothing(
    python: Runner, target: str, host: str
) -> None:
    """A fork that waits in vain for gRPC to end has a child that cannot connect."""
    assert python(PROGRAM, KVORUM_TARGET=target.replace("127.0.0.1", host)) == ["100 True"]
