"""Gives the connections between local processes a round-trip time.

A server listens at LISTEN_HOST, and its clients connect to the same port of DISTANT_HOST. This
needs a C compiler, root, and a network namespace of its own (tools/chaos/netns.py).
"""

import fcntl
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

LISTEN_HOST: Final = "10.214.0.1"
DISTANT_HOST: Final = "10.214.0.2"
TUN: Final = Path("/dev/net/tun")

_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x1, 0x1000  # from linux/if_tun.h


@contextmanager
def slow_network(round_trip_seconds: float) -> Iterator[None]:
    """Provide the two addresses during the block."""
    with tempfile.TemporaryDirectory(prefix="kvorum-") as name, TUN.open("r+b", 0) as device:
        program = Path(name, "slow_network")
        subprocess.check_call(["cc", "-O2", "-o", program, Path(__file__).with_suffix(".c")])
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"slow", _IFF_TUN | _IFF_NO_PI))
        setup = f"address add {LISTEN_HOST}/30 dev slow\nlink set slow up mtu 9000 qlen 10000\n"
        subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
        with subprocess.Popen([program, str(round_trip_seconds / 2)], stdin=device) as process:
            try:
                yield
            finally:
                process.kill()
