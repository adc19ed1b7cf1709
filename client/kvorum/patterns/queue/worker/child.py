"""A child process that runs a handler: `Child` in the worker, and `main` in the child.

- A child is a new interpreter on all systems. A fork would inherit threads, locks and connections.
- A child has its own session, so Ctrl-C reaches only the worker.
- A child runs below a supervisor. The supervisor kills the child and all programs that the handler
  has started, also if the worker has died. A thread in the child could not do this while the
  handler holds the GIL.
- The supervisor keeps the child's socket open until all these processes have ended.

Messages are pickles. They only pass between the worker and its own children.
"""

import asyncio
import io
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing import spawn
from typing import Any, Final

from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.queue.failures import AttemptFailed, Failure, describe
from kvorum.patterns.queue.worker.handler import Ended, Ready, RecordedCalls, Start, serve
from kvorum.toolkit import GuardedProcess, StoreOpener, set_signal_handler

_CHILD: Final = f"import sys; sys.path[:] = sys.argv[2:]; from {__name__} import main; main()"
_LENGTH: Final = struct.Struct("!Q")
_EXIT_SECONDS: Final = 2.0
"""How long a child without a job has for its `atexit` functions."""
_KILL_SECONDS: Final = 4.0
"""How long the worker waits for the supervisor. The system can refuse to kill a program."""

_is_importing_main = False


@dataclass(frozen=True, slots=True)
class ChildSetup:
    """What a child needs before its first job."""

    argv: list[str]
    main: dict[str, str]
    """Where `__main__` is, as `multiprocessing.spawn.prepare` expects it."""
    initializer: bytes
    handler: bytes


def program(handler: Callable[[Any], Any], initializer: Callable[[], object] | None) -> ChildSetup:
    """Return the setup for a child process.

    Raise `InvalidArgument` if it cannot run the handler.
    """
    if not hasattr(os, "killpg"):
        raise InvalidArgument("child processes need Linux or macOS: use threads")
    if subprocess.Popen.__module__.startswith("gevent"):  # It only works in the main thread.
        raise InvalidArgument("a worker cannot have child processes after gevent's monkey patching")
    if _is_importing_main:
        raise InvalidArgument('call Queue.run only below `if __name__ == "__main__":`')
    module, main = sys.modules["__main__"], {}
    if module.__spec__ is not None:
        main["init_main_from_name"] = module.__spec__.name
    elif hasattr(module, "__file__"):
        main["init_main_from_path"] = os.path.abspath(str(module.__file__))  # noqa: PTH100 - text
    try:
        return ChildSetup(sys.argv, main, pickle.dumps(initializer), pickle.dumps(handler))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise InvalidArgument(
            "a child process has to import its handler and initializer, so define them at the top "
            f"level of a module: {error}"
        ) from None


class Child:
    """The object through which a worker controls one of its child processes."""

    def __init__(self, program: ChildSetup) -> None:
        self._loop = asyncio.get_running_loop()
        self._program: ChildSetup | None = program
        """The setup for the child. None after it has been sent."""
        self._is_killed = False
        self._ended: asyncio.Future[int] = self._loop.create_future()
        """The exit status."""
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        with theirs, ExitStack() as undo:
            undo.enter_context(self._socket)
            self._process = GuardedProcess(
                [*_interpreter(), "-c", _CHILD, str(theirs.fileno()), *map(str, sys.path)],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
            undo.pop_all()
        self._loop.add_reader(self._process.fileno(), self._collect)

    @property
    def is_alive(self) -> bool:
        return not self._is_killed and not self._ended.done()

    def share(self, kv: KV) -> bytes | str:
        """Return a pickled `StoreOpener`, or why there is none. Many handlers need no store."""
        try:
            return pickle.dumps(StoreOpener.of(kv))
        except InvalidArgument as error:
            return str(error)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            return f"define its `token` and `type` at the top level of a module: {error}"

    async def send(self, message: ChildSetup | Start | RecordedCalls) -> None:
        with suppress(ConnectionError):  # `receive` reports the end of the child.
            await self._loop.sock_sendall(self._socket, _frame(message))

    async def receive(self) -> Any:
        if self._program is not None:
            await self.send(self._program)
            self._program = None
        (length,) = _LENGTH.unpack(await self._read(_LENGTH.size))
        return pickle.loads(await self._read(length))  # noqa: S301 - see the top

    def abandon(self) -> None:
        self._is_killed = True
        self._process.kill()

    async def close(self) -> None:
        """Return when the child and its programs have ended."""
        self._socket.close()
        try:
            await asyncio.wait([self._ended], timeout=_EXIT_SECONDS)
        finally:
            self.abandon()
        await asyncio.wait([self._ended], timeout=_KILL_SECONDS)
        self._collect()

    async def _read(self, length: int) -> bytes:
        data = b""
        while len(data) < length:
            part = b""
            with suppress(ConnectionError):
                part = await self._loop.sock_recv(self._socket, length - len(data))
            if not part:
                status = await asyncio.shield(self._ended)
                raise AttemptFailed(Failure(f"the child process {_ending(status)}"))
            data += part
        return data

    def _collect(self) -> None:
        if not self._ended.done():
            self._loop.remove_reader(self._process.fileno())
            self._ended.set_result(self._process.close())


def _interpreter() -> list[str]:
    """Return Python with the options of this process, such as -O and -W."""
    command = spawn.get_command_line()
    options = command[1 : command.index("-c")] if "-c" in command else []
    is_unbuffered = getattr(sys.__stdout__, "write_through", False)
    return [sys.executable, *options, *(["-u"] if is_unbuffered else [])]


def _ending(status: int) -> str:
    if status >= 0:
        return f"has exited with status {status}"
    names = {number.value: number.name for number in signal.Signals}
    return f"was killed by {names.get(-status, f'signal {-status}')}"


def _frame(message: object) -> bytes:
    data = pickle.dumps(message)
    return _LENGTH.pack(len(data)) + data


class _SocketConnection:
    """The child's end of the connection."""

    def __init__(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)
        self._reader = open(descriptor, "rb")  # noqa: SIM115 - until the process ends
        self._writer = open(descriptor, "wb", closefd=False)  # noqa: SIM115 - the same
        self.main: dict[str, str] = {}
        """Where `__main__` is, until it is imported."""
        self._stores: dict[bytes, Any] = {}

    def send(self, message: object) -> None:
        if isinstance(message, Ended):
            message = Ended(message.failure)
        for stream in (sys.stdout, sys.stderr):  # The worker may kill this process at any time.
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        try:
            self._writer.write(_frame(message))
            self._writer.flush()
        except ConnectionError:  # The worker has died.
            os._exit(1)

    def receive(self) -> Any:
        with suppress(ConnectionError):
            if header := self._reader.read(_LENGTH.size):
                return self.load(self._reader.read(*_LENGTH.unpack(header)))
        return None

    def store(self, sent: bytes | str, *, is_blocking: bool) -> Any:
        if isinstance(sent, str):
            raise InvalidArgument(f"a child process cannot open the store of its queue: {sent}")
        if sent not in self._stores:
            opener: StoreOpener = self.load(sent)
            self._stores[sent] = opener.open_sync() if is_blocking else opener.open()
        return self._stores[sent]

    def load(self, data: bytes) -> Any:
        return _Unpickler(data, self.main).load()


class _Unpickler(pickle.Unpickler):
    """Imports the worker's main module only if something is defined there."""

    def __init__(self, data: bytes, main: dict[str, str]) -> None:
        super().__init__(io.BytesIO(data))
        self._main = main

    def find_class(self, module: str, name: str, /) -> Any:
        global _is_importing_main  # noqa: PLW0603 - the main module belongs to the process
        if module == "__main__" and self._main:
            _is_importing_main = True
            spawn.prepare(self._main)
            _is_importing_main = False
            self._main.clear()
        return super().find_class(module, name)


def main() -> None:
    # The child ignores SIGTERM, which systemd sends to all processes of a service. It uses an empty
    # handler, because programs that it starts would inherit SIG_IGN.
    set_signal_handler(signal.SIGTERM, lambda *_: None)
    if isinstance(sys.stdout, io.TextIOWrapper):  # The last lines show where a killed job hung.
        sys.stdout.reconfigure(line_buffering=True)
    connection = _SocketConnection(int(sys.argv[1]))
    given: ChildSetup | None = connection.receive()
    if given is None:
        return
    sys.argv, connection.main = given.argv, given.main
    try:
        if (initializer := connection.load(given.initializer)) is not None:
            initializer()
        handler = connection.load(given.handler)
    except Exception as error:  # noqa: BLE001 - the worker raises it
        traceback.print_exc()
        connection.send(Ready(describe(error)))
    else:
        serve(handler, connection)
