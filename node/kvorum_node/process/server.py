"""Runs the process of a node, from its start to its exit status.

Start: the admin port opens first. The node then determines its identity, from the data directory
or, at the first start, from the settings. It opens the data directory, which can take long.
Finally, it binds its ports and takes part in the cluster, unless it is a copy
(copied_directory.py).

SIGTERM: a node that does not serve yet exits immediately. Otherwise, it reports that it is not
ready, transfers its leadership, finishes pending calls, flushes its state and closes. A second
signal skips leadership transfer and request draining. The admin port closes last.

Failure: the process ends with a message and a non-zero exit status. Special statuses tell service
managers that a restart would not help.

termination.py limits the time of a shutdown. observability/probes.py reports the progress.

One process serves one node on one event loop. A fork after the start is not supported.
"""

import asyncio
import logging
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Final

from kvorum._base.platform import system
from kvorum._base.security.connection import Security
from kvorum._base.security.diagnosis import find_reason
from kvorum._base.security.handshake import NotYetValid
from kvorum._base.version import installed_version
from kvorum.errors import (
    CertificateInvalid,
    DataDirectoryLost,
    DataDirectoryMismatch,
    KvorumError,
    RemovedFromCluster,
    StateCorrupt,
    StorageError,
)
from kvorum_node.access.audit import Audit
from kvorum_node.background import cancel_tasks
from kvorum_node.bootstrap.founding import Founding
from kvorum_node.bootstrap.joining import CannotJoin, identify
from kvorum_node.config import NodeConfig
from kvorum_node.group.timing import Timing
from kvorum_node.load import measure_load
from kvorum_node.namespaces.nodes import PlacementSettings
from kvorum_node.node import Node
from kvorum_node.observability import descriptors
from kvorum_node.observability.admin_port import AdminPort
from kvorum_node.observability.clocks import monitor_clocks
from kvorum_node.observability.links import LinkMonitor
from kvorum_node.observability.probes import Probes
from kvorum_node.observability.security_status import SecurityStatus
from kvorum_node.observability.slow_log import log_slowness
from kvorum_node.process import logs
from kvorum_node.process.copied_directory import CopyGuard
from kvorum_node.process.empty_port import EmptyPort
from kvorum_node.process.exposure import OpenCluster, refuse_open_cluster, warn_daily
from kvorum_node.process.garbage import WatchFreezer, freeze_imports
from kvorum_node.process.ports import Ports, address_in_use
from kvorum_node.process.termination import (
    DRAIN_SECONDS,
    GRACE_SECONDS,
    HANDOVER_SECONDS,
    StopRequested,
    Termination,
    end_now,
)
from kvorum_node.raft.types import node_name
from kvorum_node.replica import format_members
from kvorum_node.requests.space import Bounds
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.memory_budget import MemoryBudget

WRONG_SETTINGS: Final = 2
"""The exit status if the certificate files cannot be used, or if `insecure` is missing. Other wrong
settings have the same one."""

NOT_TO_BE_RESTARTED: Final = 3
"""The exit status after a failure that a restart cannot repair: an operator has to act."""

_PERMANENT_FAILURES: Final = (
    CannotJoin,
    DataDirectoryLost,
    DataDirectoryMismatch,
    RemovedFromCluster,
    StateCorrupt,
)

_LEADERLESS_SECONDS: Final = 10.0


logger = logging.getLogger("kvorum.node")


def run(config: NodeConfig, warnings: Sequence[str] = ()) -> int:
    """Serve until a signal or a failure. Returns the exit status of the process.

    Args:
        warnings: about the configuration, to be logged.
    """
    logs.configure(level=config.log_level, json=config.log_format == "json")
    for warning in warnings:
        logger.warning("%s", warning)
    descriptors.raise_limit()
    # Load the version now: an upgrade may replace the package while this node runs.
    installed_version()
    freeze_imports()
    try:
        _run_loop(config)
    except KvorumError as error:
        logger.critical("%s stops: %s", config.name or "the node", error)
        if isinstance(error, CertificateInvalid) and not isinstance(error, NotYetValid):
            return WRONG_SETTINGS
        if isinstance(error, OpenCluster):
            return WRONG_SETTINGS
        return NOT_TO_BE_RESTARTED if isinstance(error, _PERMANENT_FAILURES) else 1
    return 0


def _run_loop(config: NodeConfig) -> None:
    """Run `serve` on uvloop if it is installed. It is faster than the loop of asyncio."""
    try:
        uvloop = import_module("uvloop")
    except ModuleNotFoundError:
        asyncio.run(serve(config))
    else:
        uvloop.run(serve(config))


async def serve(config: NodeConfig) -> None:
    """Serve until SIGTERM or SIGINT.

    Raises:
        StorageError: the data directory cannot be used, or the disk failed.
        DataDirectoryMismatch: the data directory is a copy, of another node, or an embedded store.
        StateCorrupt: the state of this node differs from that of the majority, now or earlier.
        AddressInUse: a port cannot be bound.
        CannotJoin: the data directory is new, and the node cannot join a cluster with it.
        OpenCluster: the other members serve everybody, but this node would not.
        RemovedFromCluster: the cluster has removed the node.
    """
    name = config.name or "the node"
    probes = Probes(
        name,
        election_timeout_seconds=config.election_timeout_ms / 1000,
        expects_peers=len(config.bootstrap_nodes) > 1,
    )
    with Termination(name, on_stop=probes.ending) as termination:
        port = _open_admin_port(config, probes)
        checking = asyncio.create_task(probes.run(), name="probes")
        try:
            await _serve(config, probes, termination)
        except StopRequested:
            logger.info("%s was stopped before it was ready to serve", name)
        finally:
            checking.cancel()
            probes.close()
            if port is not None:
                await asyncio.to_thread(port.close)


async def _serve(config: NodeConfig, probes: Probes, termination: Termination) -> None:
    """Like `serve`, but raise StopRequested if the process stops before the node serves."""
    identity = await termination.cancel_on_stop(_find_identity(config, probes))
    probes.starting(f"it is opening {config.data_dir}")
    opening = _in_thread(lambda: _open_node(config, identity), _close_node)
    try:
        node, audit = await termination.cancel_on_stop(opening)
    except StopRequested:
        # Opening RocksDB cannot be interrupted. An exit loses nothing, because the node has not
        # acknowledged anything since the process started.
        name = config.name or "the node"
        logger.info("%s was stopped while it was opening %s", name, config.data_dir)
        end_now(0)
        raise
    ports = Ports(config, node, audit, probes)
    try:
        guard = CopyGuard(node, config)
        await termination.cancel_on_stop(guard.check())
        await termination.cancel_on_stop(refuse_open_cluster(node, config))
        await ports.start()
        await termination.cancel_on_stop(guard.wait(probes.starting))
        node.start()
        probes.serving(node, ports.security_status)
        _log_start(config, node)
        await _wait_for_stop(node, probes, ports.security_status, termination)
    finally:
        termination.start_time_limit()
        probes.ending()
        node.end_streams()
        await ports.stop()
        probes.close()
        await node.stop()
    logger.info("%s has stopped", node)


async def _find_identity(config: NodeConfig, probes: Probes) -> Identity:
    probes.starting("it is determining its name and its cluster")
    port = EmptyPort(config)
    founding = Founding(config, port, probes.starting) if config.bootstrap_nodes else None
    try:
        return await identify(config, report=probes.starting, founding=founding)
    finally:
        await port.close()


def _open_node(config: NodeConfig, identity: Identity) -> tuple[Node, Audit]:
    """Open the data directory and the audit log, and create the node. This can take long.

    RocksDB holds the GIL while it reads its write-ahead log (0.2 s for 95 MiB; at most 128 MiB),
    and probes have to wait. Other threads can run during the rest of this function.
    """
    budget = MemoryBudget.of(config.memory_bytes)
    storage = Storage.open(config.data_dir, identity, fsync=config.fsync, budget=budget)
    with ExitStack() as on_error:
        on_error.callback(storage.close)
        audit = _open_audit(config, storage.identity)  # its file may be in the data directory
        on_error.callback(audit.close)
        node = Node(
            storage,
            config.addresses or None,
            timing=Timing(config.tick_ms / 1000, config.election_timeout_ms / 1000),
            log_max_bytes=config.log_max_bytes,
            log_max_entries=config.log_max_entries,
            verify_interval_seconds=config.verify_interval_seconds,
            history_seconds=config.history_seconds,
            is_history_binding="history_seconds" in config.model_fields_set,
            bounds=Bounds(config.quota_bytes, config.min_free_bytes),
            snapshot_rate_bytes=config.snapshot_rate_bytes,
            peer_port=config.peer_port,
            security=config.peer_security,
            requires_credentials=config.requires_credentials,
            max_feature_level=config.max_feature_level,
            audit=audit,
            message_bytes=budget.message_bytes,
            may_prefetch=True,
            placement=PlacementSettings(
                config.host or os.environ.get("KUBERNETES_NODE_NAME") or socket.gethostname(),
                config.zone or os.environ.get("KUBERNETES_ZONE", ""),
                config.rebuild_after_seconds,
            ),
        )
        _refuse_embedded(node, config)
        on_error.pop_all()
    return node, audit


def _open_audit(config: NodeConfig, identity: Identity) -> Audit:
    path = Path(config.audit_log) if config.audit_log else None
    try:
        return Audit(node_name(identity.node_id), path, includes_data=config.audit_data)
    except OSError as error:
        raise StorageError(f"cannot write the audit log: {error}") from error


def _close_node(opened: tuple[Node, Audit]) -> None:
    """Close a node that was never started."""
    node, audit = opened
    audit.close()
    node.driver.close()
    node.storage.close()


def _in_thread[T](work: Callable[[], T], discard: Callable[[T], None]) -> asyncio.Future[T]:
    """Run a function in a thread of its own. The function cannot be interrupted, only ignored.

    `discard` gets the result if the future was cancelled.
    """
    future: Future[T] = Future()

    def run() -> None:
        try:
            result = work()
        except BaseException as error:  # noqa: BLE001 - raised by the future
            if future.set_running_or_notify_cancel():
                future.set_exception(error)
            return
        if future.set_running_or_notify_cancel():
            future.set_result(result)
        else:
            discard(result)

    threading.Thread(target=run, name="kvorum-opening", daemon=True).start()
    return asyncio.wrap_future(future)


def _open_admin_port(config: NodeConfig, probes: Probes) -> AdminPort | None:
    if not config.admin_listen:
        return None
    try:
        return AdminPort(config.admin_listen, probes)
    except OSError as error:
        raise address_in_use(config.admin_listen) from error


def _log_start(config: NodeConfig, node: Node) -> None:
    logger.info(
        "%s serves at %s, data in %s, cluster %s",
        node,
        config.listen,
        config.data_dir,
        node.cluster_id,
    )
    if not config.fsync:
        logger.warning("%s runs without fsync: a crash may lose acknowledged writes", node)
    if not system.IS_UNIX:
        logger.warning("use Windows only for development: a power failure can damage the data")


def _refuse_embedded(node: Node, config: NodeConfig) -> None:
    """Raise an error for an embedded store: it has no address, so others could not reach it."""
    if node.replica.group.raft.configuration.addresses.get(node.id) == "":
        command = f"kvorum recover --data-dir {config.data_dir} --force-new-cluster"
        address = config.address or "HOST:PORT"
        raise DataDirectoryMismatch(
            f"{config.data_dir} is a store that was embedded in a program. To serve it as a"
            f" cluster, first run `{command} --advertise {address}`. This keeps all data"
        )


async def _wait_for_stop(
    node: Node, probes: Probes, security: SecurityStatus, termination: Termination
) -> None:
    await _wait_for_first(
        node.wait_failed(),
        termination.stop.wait(),
        warn_daily(node, security),
        _warn_without_leader(node),
        measure_load(node.reports.announce_load),
        monitor_clocks(node),
        WatchFreezer(node.admission.watches).run(),
        log_slowness(str(node), node.stats.slow_calls),
        LinkMonitor(node, probes.behind_seconds).run(),
    )
    termination.start_time_limit()
    logger.info(
        "%s is shutting down: it transfers its leadership, finishes pending calls and flushes its"
        " state, within %.0f s",
        node,
        DRAIN_SECONDS,
    )
    await _wait_for_first(_drain(node), termination.second_stop.wait(), node.wait_failed())


async def _warn_without_leader(node: Node) -> None:
    """Log the missing members at the second check without a leader, then once a minute.

    At the first check, there may be an ordinary election.
    """
    looks = 0
    while True:
        await asyncio.sleep(_LEADERLESS_SECONDS)
        looks = 0 if node.replica.hears_leader() else looks + 1
        if looks % 6 == 2:
            logger.warning("%s hears no leader. %s", node, await _explain_connections(node))
            if node.first_contacts.awaited:
                logger.warning(
                    "%s has an empty data directory, so it waits for all members of the setting"
                    " cluster: one of them may have the data. If the node has run before, check"
                    " that its volume is mounted",
                    node,
                )


async def _explain_connections(node: Node) -> str:
    missing = node.missing_members
    if not missing:
        return "It is connected to all members"
    security = node.security or Security()
    reasons = await asyncio.gather(*(find_reason(peer, security) for peer in missing.values()))
    problems = [f"{one} {why}" for one, why in zip(missing.values(), reasons, strict=True) if why]
    why = "; ".join(problems) or "do they run, and are the addresses right?"
    return f"It has no connection to {format_members(missing)}: {why}"


async def _drain(node: Node) -> None:
    """Transfer all leaderships, and let pending calls finish."""
    await asyncio.gather(_hand_over_namespaces(node), _hand_over_default(node))
    node.router.drain()
    node.end_streams()
    under_way = [one for group in node.driver.groups.values() for one in group.pending_requests()]
    if under_way:
        _, unanswered = await asyncio.wait(under_way, timeout=GRACE_SECONDS)
        if unanswered:
            logger.warning(
                "%s stops before %d batches of calls are answered", node, len(unanswered)
            )


async def _hand_over_namespaces(node: Node) -> None:
    try:
        async with asyncio.timeout(HANDOVER_SECONDS):
            await node.mover.hand_over(patience=HANDOVER_SECONDS / 3)
    except TimeoutError:
        logger.warning("%s could not transfer the leadership of all namespaces in time", node)


async def _hand_over_default(node: Node) -> None:
    group = node.replica.group
    if group.leads and group.raft.configuration.voters - {node.id}:
        try:
            async with asyncio.timeout(HANDOVER_SECONDS):
                leader = await node.replica.transfer_leadership(None, patience=HANDOVER_SECONDS / 3)
            logger.info("%s has transferred its leadership to n%d", node, leader)
        except KvorumError as error:
            logger.warning("%s could not transfer its leadership: %s", node, error)
        except TimeoutError:
            logger.warning("%s could not transfer its leadership in time", node)


async def _wait_for_first(*awaitables: Awaitable[object]) -> None:
    """Wait until one awaitable is done, cancel the others, and raise its exception if it failed."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        await cancel_tasks(*tasks)
