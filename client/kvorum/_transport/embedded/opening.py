"""Opens an embedded store, as its owner, or as the guest of another process."""

# ruff: noqa: PLC0415 - clients of a cluster work without the node, and an owner without gRPC

from pathlib import Path

from kvorum._transport.backend import RootBackend
from kvorum._transport.dropped import wait_for_dropped_stores
from kvorum._transport.embedded.backend import EmbeddedBackend
from kvorum.errors import StorageError, how_to_install


async def open_embedded(
    directory: Path | None,
    *,
    exclusive: bool,
    helper: bool,
    history_seconds: float,
    timeout_seconds: float,
) -> RootBackend:
    """Open the directory, or a store in memory for None. Raises `StorageError`."""
    if directory is not None:
        await wait_for_dropped_stores()
    try:
        if directory is None or exclusive:
            from kvorum_node.embedded import EmbeddedNode

            node = await EmbeddedNode.open(directory, history_seconds=history_seconds)
            return EmbeddedBackend(node)
        from kvorum._transport.embedded.node_thread import own_in_thread
        from kvorum_node.sharing.guest import Guest, join
    except ModuleNotFoundError as error:
        raise StorageError(
            f"a store in this process needs {error.name}: {how_to_install('node')}"
        ) from error
    joined = await own_in_thread(
        directory,
        join(
            directory,
            history_seconds=history_seconds,
            timeout_seconds=timeout_seconds,
            helper=helper,
        ),
    )
    if not isinstance(joined, Guest):
        return EmbeddedBackend(joined)
    from kvorum._transport.shared_directory.guest import GuestBackend, Ownership

    try:
        return GuestBackend(Ownership(joined))
    except BaseException:
        await joined.close()
        raise
