"""The transport and the result backend of Celery without workers, on a store in memory."""

import asyncio
import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from celery import Celery, chord, states
from celery.app.task import Context
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.exceptions import TimeoutError as ResultTimeout
from celery.worker import state
from django.test import override_settings
from kombu import Exchange, pools
from kombu import Queue as KombuQueue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

import kvorum
from kvorum import SyncKV
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.integrations.celery import Backend, waiting
from kvorum.integrations.celery.settings import Settings
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.patterns.permissions import prefixes
from kvorum.patterns.sync import Queue
from kvorum.testing import advance
from kvorum.watching import Watch
from tests.integrations import celery_tasks, django_site
from tests.support.client.round_trips import counting
from tests.support.node.secured import secured_node
from tests.support.polling import WAIT_SECONDS, wait_for

pytestmark = pytest.mark.slow


def application(options: dict[str, Any] | None = None, **settings: Any) -> Celery:
    options = {"target": "memory:"} if options is None else options
    defaults = {
        "broker_url": "kvorum://",
        "result_backend": "kvorum://",
        "broker_transport_options": options,
        "result_backend_transport_options": options,
    }
    return celery_tasks.create(**defaults | settings)


@pytest.fixture(autouse=True)
def new_connections() -> Iterator[None]:
    """Applications with the same URL share the connections of kombu."""
    yield
    pools.reset()


@pytest.fixture
def store() -> SyncKV:
    return shared_store("memory:", history=3600)


@pytest.fixture
def app(store: SyncKV) -> Iterator[Celery]:
    with application() as app:
        yield app
    state.revoked.clear()


def receive(connection: Any, queue: Any, count: int) -> list[Any]:
    messages: list[Any] = []
    with connection.Consumer([queue], on_message=messages.append, prefetch_count=count):
        while len(messages) < count:
            connection.drain_events(timeout=WAIT_SECONDS)
    return messages


def finish(app: Celery, message: Any, result: Any, **more: Any) -> None:
    """Do what a worker does at the end of a task."""
    request = Context(message.headers, delivery_info=more, **message.payload[2])
    if isinstance(result, Exception):
        app.backend.mark_as_failure(request.id, result, request=request)
    else:
        app.backend.mark_as_done(request.id, result, request=request)


def test_tasks_are_readable_jobs_in_the_order_of_redis(app: Celery, store: SyncKV) -> None:
    ids = {rank: app.tasks["add"].apply_async((1, 2), priority=rank).id for rank in (5, 9, 0, 4)}
    first = Queue(store, "celery.celery").jobs("waiting").jobs[0]
    assert first.value["body"].startswith("[[1, 2]")
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 4
        messages = receive(connection, KombuQueue("celery"), 4)
        assert [one.headers["id"] for one in messages] == [ids[rank] for rank in (0, 4, 5, 9)]
    assert [job.attempts for job in Queue(store, "celery.celery").jobs("waiting").jobs] == [0] * 4
    app.tasks["add"].apply_async((1, 2), countdown=600)
    assert app.control.purge() == 5


def test_names_with_colons_do_not_collide(app: Celery, store: SyncKV) -> None:
    for name in ("a:b", "a=3Ab", "a%3Ab"):
        app.tasks["add"].apply_async((1, 2), queue=name)
    assert Queue(store, "celery.a=3Ab").statistics().waiting == 1


def test_a_naive_eta_is_in_utc_as_for_the_worker(store: SyncKV) -> None:
    with application(timezone="Asia/Tokyo") as app:
        due = datetime.now(UTC) + timedelta(hours=2)
        app.tasks["add"].apply_async((1, 2), eta=due.replace(tzinfo=None))
    [job] = Queue(store, "celery.celery").jobs("delayed").jobs
    assert abs(job.due_at - due) < timedelta(minutes=1)


def test_a_revocation_lasts_until_a_distant_task_is_due(app: Celery, store: SyncKV) -> None:
    result = app.tasks["add"].apply_async((1, 2), eta=datetime.now(UTC) + timedelta(days=90))
    messages: list[Any] = []
    with (
        app.connection() as connection,
        connection.Consumer([KombuQueue("celery")], on_message=messages.append),
    ):
        result.revoke()
        advance(store, timedelta(days=90, seconds=1))
        connection.drain_events(timeout=WAIT_SECONDS)
    assert result.id in state.revoked
    advance(store, timedelta(days=2))
    assert not store.list("celery:revoked:")


def test_rejected_and_foreign_messages_become_dead_jobs(app: Celery, store: SyncKV) -> None:
    jobs = Queue(store, "celery.celery")
    jobs.put("no message")
    app.tasks["add"].delay(1, 2)
    with app.connection() as connection:
        [message] = receive(connection, KombuQueue("celery"), 1)
        message.requeue()
        [message] = receive(connection, KombuQueue("celery"), 1)
        assert message.delivery_info["redelivered"]
        message.reject()
    assert jobs.statistics().dead == 2


def test_a_topic_reaches_its_queues_and_a_task_without_one_is_refused(store: SyncKV) -> None:
    feeds = Exchange("feeds", "topic")
    queues = [KombuQueue("all", feeds, "feed.#"), KombuQueue("rss", feeds, "feed.rss.*")]
    with application(task_queues=queues, task_default_queue="all") as app:
        with app.connection() as connection:
            queues[1](connection).declare()
        for key in ("feed.rss.a", "feed.atom.b"):
            app.tasks["add"].apply_async((1, 2), exchange="feeds", routing_key=key)
        with pytest.raises(OperationalError, match="no queue is bound"):
            app.tasks["add"].apply_async((1, 2), exchange="feeds", routing_key="other")
    assert [Queue(store, f"celery.{one.name}").statistics().waiting for one in queues] == [2, 1]


def test_each_listener_gets_a_broadcast_task(store: SyncKV) -> None:
    got: list[Any] = []
    with (
        application(task_queues=[Broadcast("all")]) as app,
        app.connection() as one,
        app.connection() as other,
        one.Consumer([Broadcast("all")], on_message=got.append),
        other.Consumer([Broadcast("all")], on_message=got.append),
    ):
        result = app.tasks["add"].apply_async((1, 2), queue="all")
        one.drain_events(timeout=WAIT_SECONDS)
        other.drain_events(timeout=WAIT_SECONDS)
        got[0].ack()
    assert [message.headers["id"] for message in got] == [result.id] * 2


def test_heartbeats_cost_nothing_until_somebody_listens(app: Celery, store: SyncKV) -> None:
    events: list[Any] = []
    with app.connection() as sender, app.connection() as listener:
        dispatcher = app.events.Dispatcher(sender, buffer_while_offline=False)
        dispatcher.send("worker-heartbeat")
        with counting(store.run(_same)) as trips:
            dispatcher.send("worker-heartbeat")
        assert trips.count == 0
        with listener.Consumer([app.events.Receiver(listener).queue], on_message=events.append):

            def is_heard() -> bool:
                dispatcher.send("worker-heartbeat")
                return bool(store.list("celery:message:"))

            wait_for(is_heard)
            listener.drain_events(timeout=WAIT_SECONDS)
    assert events[0].payload["type"] == "worker-heartbeat"
    assert not store.list("celery:binding:")


async def _same(kv: kvorum.KV) -> kvorum.KV:
    return kv


def test_a_task_that_may_have_been_sent_is_not_sent_again(app: Celery) -> None:
    app.tasks["add"].delay(1, 2)
    lost = kvorum.OutcomeUnknown("no answer")
    with (
        patch.object(type(shared_store("memory:").atomic()), "commit", side_effect=lost) as commit,
        pytest.raises(OperationalError, match="may have been sent"),
    ):
        app.tasks["add"].delay(1, 2)
    assert commit.call_count == 1


def test_a_task_that_arrives_after_a_cancellation_returns(app: Celery, store: SyncKV) -> None:
    """A task with an `eta` arrives only after a read, so `cancel_consumer` can overtake it."""
    began, cancelled = threading.Event(), threading.Event()

    async def is_revoked(*_: object) -> bool:
        began.set()
        return not await asyncio.to_thread(cancelled.wait, WAIT_SECONDS)

    app.tasks["add"].apply_async((1, 2), eta=datetime.now(UTC))
    with (
        patch("kvorum.integrations.celery.jobs.is_revoked", is_revoked),
        app.connection() as connection,
    ):
        with connection.Consumer([KombuQueue("celery")]):
            assert began.wait(WAIT_SECONDS)
        cancelled.set()
        wait_for(lambda: Queue(store, "celery.celery").statistics().waiting)
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)


def test_a_listener_ends_with_its_store(app: Celery) -> None:
    with app.connection() as connection:
        app.control.mailbox(connection).Node("w", channel=connection.default_channel).listen()
        close_shared_stores()
        with pytest.raises(kvorum.Closed):
            connection.drain_events(timeout=WAIT_SECONDS)


def test_only_workers_wait_through_an_outage(app: Celery, store: SyncKV) -> None:
    """The main process of a worker stores that a task has hit its time limit, or has expired."""

    @app.task(name="sends", shared=False)
    def sends() -> None:
        app.tasks["add"].delay(1, 2)

    def timeouts(work: Callable[[], object]) -> set[float | None]:
        kind = type(store.atomic())
        with patch.object(kind, "commit", autospec=True, side_effect=kind.commit) as commit:
            work()
        return {call.kwargs["timeout"] for call in commit.call_args_list}

    request = Context(id="a")
    assert timeouts(lambda: app.backend.mark_as_failure("a", KeyError(), request=request)) == {3600}
    assert timeouts(lambda: app.backend.mark_as_revoked("a", request=request)) == {3600}
    assert timeouts(lambda: app.backend.mark_as_failure("a", KeyError())) == {None}
    assert timeouts(sends) == {None}  # A view calls the task like a function.
    with app.connection() as connection:  # After a failed reply, a worker listens again.
        node = app.control.mailbox(connection).Node("w", channel=connection.default_channel)
        assert timeouts(lambda: node.listen().cancel()) == {3600}


def test_the_statistics_of_a_worker_are_json_without_the_token(tmp_path: Path) -> None:
    """`inspect stats` and Flower show the options of the connection."""
    (path := tmp_path / "token").write_text("secret")
    [port] = free_ports(1)
    for token in (path, "secret", lambda: "secret"):
        options = {"token": token, "tls": kvorum.TLS(), "prefix": "shop"}
        with application(options, broker_url=f"kvorum://127.0.0.1:{port}") as app:
            connection = app.connection()
            shown = json.dumps(connection.info())
            assert "secret" not in shown
            assert "shop" in shown
            settings = Settings.of(connection.hostname, connection.clone().transport_options, "")
            assert settings.store_arguments["token"] is token
            assert app.conf.broker_transport_options["token"] is token


def test_a_forked_child_inspects_with_its_own_connection(app: Celery, store: SyncKV) -> None:
    """gunicorn with `preload_app` forks without telling Celery, so the child inherits its pool."""
    app.control.ping(timeout=0.01)
    parent = set(store.run(_tasks))
    with app.pool.acquire() as connection:
        inherited = connection.default_channel._shared
    with patch.object(inherited, "_process", Mock(is_inherited=lambda: True)):
        app.control.ping(timeout=0.01)
        assert not store.list("celery:binding:reply")
        wait_for(lambda: store.run(_tasks) <= parent)


async def _tasks(_: kvorum.KV) -> set[asyncio.Task[Any]]:
    return asyncio.all_tasks() - {asyncio.current_task()}


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"broker_transport_options": {"visibility_timeout": 60}}, "as long as it lives"),
        ({"broker_transport_options": {"global_keyprefix": "a"}}, "use 'prefix'"),
        ({"broker_transport_options": {"target": "memory:", "lease": -1}}, "lease"),
        ({"broker_transport_options": {"target": "memory:", "max_attempts": 0}}, "max_attempts"),
        ({"result_backend_transport_options": {"master_name": "a"}}, "no option 'master_name'"),
        ({"broker_url": "kvorum://127.0.0.1:1"}, "the URL must be only"),
        ({"broker_url": "redis://127.0.0.1:1", "broker_transport_options": {}}, "unknown scheme"),
        ({"broker_use_ssl": True}, "set 'tls'"),
        ({"task_queues": [KombuQueue("celery", max_length=5)]}, "max_length"),
        ({"task_queues": [KombuQueue("celery", exclusive=True, expires=9)]}, "temporary queue"),
        ({"task_queues": [KombuQueue("celery", Exchange("h", "headers"))]}, "type 'headers'"),
        ({"result_backend": "rpc://"}, "Instead of result_backend"),
    ],
)
def test_unsupported_settings_name_the_change(settings: dict[str, Any], advice: str) -> None:
    with application(**settings) as app, pytest.raises(ImproperlyConfigured, match=advice):
        app.tasks["add"].delay(1, 2).get(timeout=0)


def test_the_socket_timeout_of_a_health_check_applies() -> None:
    [port] = free_ports(1)
    with (
        application({}, broker_url=f"kvorum://127.0.0.1:{port}") as app,
        app.connection(transport_options={"socket_timeout": 0.1}) as connection,
        pytest.raises(OperationalError, match=r"0\.1 s"),
    ):
        connection.ensure_connection(max_retries=0)


def test_the_report_shows_a_url_with_several_nodes() -> None:
    url = "kvorum://127.0.0.1:1,127.0.0.1:2/shop"
    with application({}, broker_url=url, result_backend=url) as app:
        assert url in app.bugreport()


def test_a_django_project_uses_its_store(store: SyncKV, monkeypatch: pytest.MonkeyPatch) -> None:
    django_site.configure()
    with override_settings(KVORUM={"target": "memory:"}), application({"prefix": "shop"}) as app:
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "unused")
        app.tasks["add"].delay(1, 2)
    assert Queue(store, "shop.celery").statistics().waiting == 1


def test_results_expire_and_a_success_is_final(store: SyncKV) -> None:
    with application(result_expires=600, result_failure_expires=6000) as app:
        app.backend.mark_as_started("good")
        app.backend.mark_as_done("good", 1)
        app.backend.mark_as_failure("good", KeyError())
        app.backend.mark_as_failure("bad", KeyError())
        assert app.AsyncResult("good").get(timeout=0) == 1
        advance(store, 601)
        assert [app.AsyncResult(one).state for one in ("good", "bad")] == ["PENDING", "FAILURE"]


def test_get_does_not_poll_and_reports_progress(app: Celery, store: SyncKV) -> None:
    result = (app.tasks["add"].s(1, 2) | app.tasks["add"].s(3)).delay()
    counts: list[int] = []
    seen: list[str] = []

    def on_interval() -> None:
        result.parent.maybe_throw()  # `get` does this.
        counts.append(trips.count)
        if len(counts) == 60:
            app.backend.store_result(result.id, {"done": 1}, "PROGRESS")
            app.backend.mark_as_done(result.id, 6)

    with counting(store.run(_same)) as trips:
        options = {
            "on_interval": on_interval,
            "on_message": lambda meta: seen.append(meta["status"]),
        }
        assert app.backend.wait_for_pending(result, interval=0.005, **options) == 6
    assert counts[59] <= 3
    assert seen == ["PROGRESS", "SUCCESS"]
    with pytest.raises(ResultTimeout):
        app.AsyncResult("other").get(timeout=0.01)


@pytest.mark.parametrize("kept_seconds", [0, 3600])
def test_the_watch_of_a_result_ends_later(app: Celery, store: SyncKV, kept_seconds: int) -> None:
    """Without any watch, the next `get` would have to open a new stream."""
    backend = app.backend

    def finish_when_watched() -> None:
        if begin.called:
            backend.mark_as_done("task", 1)

    with (
        patch.object(waiting, "_KEPT_SECONDS", kept_seconds),
        patch.object(Watch, "begin", autospec=True, side_effect=Watch.begin) as begin,
        patch.object(Watch, "close", autospec=True, side_effect=Watch.close) as close,
    ):
        assert app.AsyncResult("task").get(interval=0.005, on_interval=finish_when_watched) == 1
        if kept_seconds:
            store.run(_same)
            assert not close.called
        else:
            wait_for(lambda: close.called)


def test_a_group_with_more_results_than_watches(app: Celery) -> None:
    group = app.GroupResult("g", [app.AsyncResult(f"t{number}") for number in range(300)])
    group.save()
    backend = app.backend
    storing = threading.Thread(
        target=lambda: [backend.mark_as_done(f"t{n}", n) for n in reversed(range(300))]
    )
    storing.start()
    assert app.GroupResult.restore("g", app=app).get(timeout=WAIT_SECONDS) == list(range(300))
    storing.join()


def header_of(app: Celery, connection: Any, size: int) -> tuple[Any, list[Any]]:
    result = chord([app.tasks["add"].s(n, n) for n in range(size)], app.tasks["total"].s()).delay()
    messages = receive(connection, KombuQueue("celery"), size)
    for message in messages:
        message.ack()
    return result, messages


def test_a_chord_counts_a_repeated_task_once_and_outlives_its_ttl(store: SyncKV) -> None:
    jobs = Queue(store, "celery.celery")
    with application(result_expires=100) as app, app.connection() as connection:
        _, messages = header_of(app, connection, 3)
        for number in (2, 2, 0, 0):
            finish(app, messages[number], number, redelivered=True)
            advance(store, 40)
        assert jobs.statistics().waiting == 0
        for _ in range(2):
            finish(app, messages[1], 1, redelivered=True)
        assert jobs.statistics().waiting == 1
        assert receive(connection, KombuQueue("celery"), 1)[0].payload[0] == [[0, 1, 2]]
    assert [entry.key.rpartition(":")[2] for entry in store.list("celery:chord:")] == ["done"]
    assert not store.list("stream:")


def test_one_write_stores_and_counts_a_task_of_a_chord(app: Celery, store: SyncKV) -> None:
    values = [0, 1, "x" * 17_000_000, 3]
    with app.connection() as connection:
        _, messages = header_of(app, connection, 4)
        ids = [message.headers["id"] for message in messages]
        wait_for(lambda: not store.list("queue:celery.celery:job:"))
        with counting(store.run(_same)) as trips:
            finish(app, messages[0], values[0])
        assert trips.count == 1
        app.backend.mark_as_started(ids[1])
        for number in (1, 2, 3):
            finish(app, messages[number], values[number])
        finish(app, messages[0], "again", redelivered=True)
        assert receive(connection, KombuQueue("celery"), 1)[0].payload[0] == [values]
    assert [app.AsyncResult(one).result for one in ids] == values


def test_the_last_task_sends_the_body_when_it_runs_again(app: Celery, store: SyncKV) -> None:
    with app.connection() as connection:
        _, (first, last) = header_of(app, connection, 2)
        finish(app, first, 0)
        with (
            patch("celery.canvas.Signature.delay", side_effect=SystemExit),
            pytest.raises(SystemExit),
        ):
            finish(app, last, 1)
        finish(app, first, 0, redelivered=True)
        assert Queue(store, "celery.celery").statistics().waiting == 0
        finish(app, last, 1, redelivered=True)
        assert Queue(store, "celery.celery").statistics().waiting == 1


def test_a_failed_header_fails_the_body(app: Celery) -> None:
    with app.connection() as connection:
        result, (first, last) = header_of(app, connection, 2)
        finish(app, first, KeyError("a"))
        finish(app, last, 1)
    assert result.state == states.FAILURE
    assert isinstance(result.result, ChordError)
    with pytest.raises(KeyError):
        result.get()


async def test_a_role_for_the_pattern_is_enough_with_tls_in_a_namespace(tmp_path: Path) -> None:
    def use(url: str, options: dict[str, Any]) -> None:
        with application(options, broker_url=url, result_backend=url) as app:
            with app.connection() as connection:
                _, messages = header_of(app, connection, 2)
                for message in messages:
                    finish(app, message, 1)
            app.tasks["add"].apply_async((1, 2), countdown=7200).revoke()
            assert app.control.ping(timeout=0.01) == []
            assert app.control.purge() == 2
        options = {**options, "prefix": "other"}
        with (
            application(options, broker_url=url, result_backend=url) as app,
            pytest.raises(kvorum.PermissionDenied),
        ):
            app.tasks["add"].delay(1, 2)
        close_shared_stores()

    async with secured_node(tmp_path) as node:
        async with node.store("administrator") as kv:
            await kv.namespaces.create("shop")
        async with AccessAdmin([node.address], security=node.security("administrator")) as admin:
            await admin.put_role("writer", write=prefixes("celery"), namespace="shop")
        options = {"tls": node.certificates.tls(), "token": node.tokens["writer"]}
        await asyncio.to_thread(use, f"kvorum://{node.address}/shop", options)


def test_a_subclass_stores_the_results_of_a_chord_too(app: Celery) -> None:
    class Redacting(Backend):
        def store_result(self, task_id: str, result: Any, *more: Any, **options: Any) -> Any:
            return super().store_result(task_id, "redacted", *more, **options)

    request = Context(id="member", group="group", group_index=0, chord={"task": "add"})
    Redacting(app, url="kvorum://").mark_as_done("member", "secret", request)
    assert app.AsyncResult("member").result == "redacted"


def test_under_gevent_then_calls_back_once_beside_reads() -> None:
    program = """
from gevent import event, monkey; monkey.patch_all()
import celery, contextlib, gevent

app = celery.Celery(backend="kvorum://", result_backend_transport_options={"target": "memory:"})
result, calls, waits, may_end = app.AsyncResult("task"), [], [], event.Event()
wait = app.backend.wait_for_pending

def noted(one, **options):
    waits.append(gevent.getcurrent())
    return wait(one, **options)

def slow(_):
    calls.append(1)
    may_end.wait() if len(calls) == 1 else None

app.backend.wait_for_pending = noted
result.then(slow)
for _ in range(3):
    with contextlib.suppress(celery.exceptions.TimeoutError):
        result.get(timeout=0.01)
background = len(set(waits) - {gevent.getcurrent()})
reader = gevent.spawn(result.get)
while reader not in waits:
    gevent.sleep(0.01)
app.backend.mark_as_done("task", 4)
while sum(not one.dead for one in set(waits) - {gevent.getcurrent()}) > 1:
    gevent.sleep(0.01)
may_end.set()
print(reader.get(), len(calls), background)
"""
    command = [sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True, timeout=120) == "4 1 1\n"
