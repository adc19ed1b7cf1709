"""Starts the brokers and the workers for the benchmarks of Celery."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final

import psutil

from kvorum._programs.local_cluster.processes import free_ports
from tools.bench import stores
from tools.bench.stores import HOST, PATIENCE_SECONDS

ROOT: Final = Path(__file__).parents[2]


def wait_until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"nothing has happened for {PATIENCE_SECONDS} seconds")
        time.sleep(0.01)


def start_group(
    stack: AsyncExitStack, command: Sequence[str], log: Path, variables: dict[str, str]
) -> psutil.Process:
    """Run a program until the stack ends, and then kill it together with its children."""
    output = stack.enter_context(log.open("w"))
    process = stores.launch(
        stack,
        command,
        cwd=ROOT,
        env=os.environ | variables,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    stack.callback(kill)
    return psutil.Process(process.pid)


def start_workers(
    stack: AsyncExitStack, settings: dict[str, Any], count: int, *options: str
) -> list[psutil.Process]:
    """Return the processes of the workers when they are ready, with their children."""
    directory, workers = stores.new_directory(stack), []
    variables = {"BENCH_SETTINGS": json.dumps(settings), "C_FORCE_ROOT": "1"}
    logs = [directory / f"{directory.name}-{number}" for number in range(count)]
    for log in logs:
        command = (sys.executable, "-m", "celery", "-A", "tools.support.celery_app", "worker")
        workers.append(start_group(stack, (*command, "-n", log.name, *options), log, variables))
    with application(settings) as app:
        for log in logs:
            wait_until(lambda: app.control.ping([f"celery@{log.name}"]))  # noqa: B023 - called at once
    return with_children(workers)


def application(settings: dict[str, Any]) -> Any:
    from tools.support.celery_app import create  # noqa: PLC0415 - Celery is optional

    return create(settings)


def with_children(processes: Sequence[psutil.Process]) -> list[psutil.Process]:
    return [one for parent in processes for one in (parent, *parent.children(recursive=True))]


def kvorum_settings(target: str) -> dict[str, Any]:
    transport = "kvorum.integrations.celery:Transport"
    return {"broker_url": target, "result_backend": target, "broker_transport": transport}


def start_rabbitmq(stack: AsyncExitStack) -> dict[str, Any]:
    """Start three nodes. Return the settings for quorum queues, whose puts are confirmed."""
    directory = stores.new_directory(stack)
    mapper, *ports = free_ports(7)
    (cookie := directory / ".erlang.cookie").write_text(os.urandom(16).hex())
    cookie.chmod(0o400)
    shared = {"HOME": str(directory), "ERL_EPMD_PORT": str(mapper), "ERL_EPMD_ADDRESS": HOST}
    start_group(stack, ("epmd",), directory / "epmd.log", shared)
    for number in range(3):
        (home := directory / f"r{number}").mkdir()
        (home / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = {HOST}:{ports[number]}\n"
            f"distribution.listener.interface = {HOST}\n"
            "log.console = true\n"
            "cluster_formation.peer_discovery_backend = classic_config\n"
            + "".join(
                f"cluster_formation.classic_config.nodes.{other} = r{other}@localhost\n"
                for other in range(3)
            )
        )
        variables = shared | {
            "RABBITMQ_NODENAME": f"r{number}@localhost",
            "RABBITMQ_DIST_PORT": str(ports[3 + number]),
            "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
            "RABBITMQ_MNESIA_BASE": str(home),
            "RABBITMQ_LOG_BASE": str(home),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
        }
        start_group(stack, ("rabbitmq-server",), home / "output", variables)
    for output in directory.glob("*/output"):
        wait_until(lambda: "Server startup complete" in output.read_text())  # noqa: B023 - called at once
    return {
        "broker_url": f"amqp://{HOST}:{ports[0]}",
        "broker_transport_options": {"confirm_publish": True},
        "task_default_queue_type": "quorum",
        "result_backend": "rpc://",
    }
