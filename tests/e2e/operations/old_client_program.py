"""Writes, reads and watches until its standard input ends. It runs with an older release.

The keys have a hash tag, so that a partitioned namespace reports their changes in one order.
The exit status is 0 if no call has failed, and each write was applied and reported once.
"""

import sys
import threading
import time

import kvorum


def watch(kv: kvorum.SyncKV, numbers: list[int]) -> None:
    with kv.watch("{old}:", since=0) as changes:
        for change in changes:
            if change.key == "{old}:end":
                return
            numbers.append(change.entry.value)


def main(target: str) -> None:
    """Make one blocking call at a time, like a web application."""
    numbers: list[int] = []
    with kvorum.open_sync(target, timeout=30) as kv:
        waiting = threading.Thread(target=sys.stdin.read, daemon=True)
        watching = threading.Thread(target=watch, args=(kv, numbers), daemon=True)
        waiting.start()
        watching.start()
        last = kv.add("{old}:count")
        print("started", flush=True)
        while waiting.is_alive():
            last += 1
            assert kv.add("{old}:count") == last
            assert kv.get("{old}:count").value == last
            time.sleep(0.01)
        kv.put("{old}:end", None)
        watching.join()
    assert numbers == list(range(1, last + 1))
    print(f"{last} writes of the old client")


if __name__ == "__main__":
    main(sys.argv[1])
