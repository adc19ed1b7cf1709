"""The process of a node without a name."""

import asyncio
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.cluster.workload import until
from tools.support import shell


@dataclass(eq=False)
class Nameless:
    """A node that gets only its own address and the addresses of a cluster."""

    directory: Path
    join: str
    address: str
    settings: dict[str, Any] = field(default_factory=dict)
    python: str = sys.executable
    process: subprocess.Popen[bytes] | None = None
    name: str = ""
    """Only for a start with the name that `kvorum member add` has printed."""

    def start(self, *, before: str = "") -> None:
        """Start the node. The code `before` runs first."""
        assert self.process is None or self.process.returncode is not None
        command = [
            *(self.python, "-c", f"{before}\nimport runpy\nrunpy.run_module('kvorum')"),
            *("node", "--data-dir", str(self.directory), "--join", self.join),
            *("--listen", self.address),
            *([self.name] if self.name else []),
            *(f"--{name.replace('_', '-')}={value}" for name, value in self.settings.items()),
        ]
        self.directory.parent.mkdir(exist_ok=True, parents=True)
        with self.log_file.open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def send(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    async def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.send(number)
        return await self.ended()

    async def ended(self) -> int:
        assert self.process is not None
        return await asyncio.to_thread(self.process.wait, shell.END_SECONDS)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    @property
    def log_file(self) -> Path:
        return self.directory.with_suffix(".log")

    async def says(self, text: str) -> None:
        """Wait until the log of the node contains the text."""

        async def is_said() -> bool:
            return text in self.log_file.read_text("utf-8")

        try:
            await until(is_said)
        except TimeoutError:
            raise AssertionError(self.log_file.read_text("utf-8")) from None
