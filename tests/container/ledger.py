"""An application that runs in a pod, and finds the cluster by its environment.

ledger.py           writes numbered entries until a call fails, and prints each acknowledged one
ledger.py NUMBER    prints the stored entries, and checks that the session of this number expires
"""

import itertools
import os
import sys
import time

import kvorum


def write(kv: kvorum.SyncKV) -> None:
    first = int(kv.add("entries", 0)) + 1
    kv.delete(f"entry:{first:08}")  # An earlier pod may have ended before it counted this entry.
    for number in itertools.count(first):
        began = time.monotonic()
        # The first two calls fail if a retry applies them again.
        kv.put(f"entry:{number:08}", number, exists=False)
        assert kv.add("entries") == number
        kv.put(f"session:{number}", "open", ttl=2)
        print(number, f"{time.monotonic() - began:.2f} s", flush=True)
        time.sleep(0.1)


def check(kv: kvorum.SyncKV, acknowledged: int) -> None:
    for entry in kv.scan("entry:"):
        print(entry.key, entry.value)
    deadline = time.monotonic() + 60
    while kv.get(f"session:{acknowledged}") is not None:
        assert time.monotonic() < deadline, "keys do not expire"
        time.sleep(0.2)


if __name__ == "__main__":
    # The timeout is long, because a busy machine can stall all pods.
    with kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=120) as shop:
        if sys.argv[1:]:
            check(shop, int(sys.argv[1]))
        else:
            write(shop)
