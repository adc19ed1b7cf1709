"""`SyncKeyLease`. It is not generated, because its block runs in the thread of the caller."""

from types import TracebackType
from typing import Any, Self

from kvorum._base.threads import blocks
from kvorum._calls.key_lease import KeyLease


class SyncKeyLease:
    """`KeyLease` for threads, for one `with`. `SyncKV.lease` creates it. Pass it to `put`.

    The thread of the store renews the lease. A thread cannot be cancelled: if the lease was lost,
    the block raises `LeaseLost` at its end. Use `is_held` or `wait_lost` to notice it earlier.
    """

    def __init__(self, inner: KeyLease, kv: Any) -> None:
        """`kv` is the `SyncKV`."""
        self._inner = inner
        self._kv = kv
        self._thread = kv._thread  # noqa: SLF001 - this class is a part of the store

    @property
    def id(self) -> int:
        """The ID of the lease. Raises `InvalidArgument` before the block."""
        return self._inner.id

    @property
    def seconds_left(self) -> float:
        """For how long the lease lasts if no further renewal succeeds. 0 once it has ended."""
        return self._inner.seconds_left

    @property
    def is_held(self) -> bool:
        """Whether the lease exists. If others revoke it, only the next renewal notices that."""
        return self._inner.is_held

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until the lease is lost, or its block has ended. False after `timeout` seconds."""
        return bool(self._thread.call(self._inner.wait_lost(timeout)))

    def __enter__(self) -> Self:
        blocks.enter(self._thread, self._inner)
        return self

    @blocks.exit_method
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        blocks.Block(self._thread, self._inner).leave(kind, error, traceback)

    def __repr__(self) -> str:
        return repr(self._inner).replace("KeyLease", "SyncKeyLease", 1)
