"""The scripts in the pods of the Helm chart."""

import hashlib
import os
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from deploy.helm.kvorum.files import check, reconcile, restore
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum_node.raft.types import NodeId
from kvorum_node.storage.data_directory import Identity, Storage


@pytest.mark.parametrize(
    ("members", "down", "replicas", "told"),
    [
        (3, [], 5, ""),
        (11, [9, 10], 11, ""),
        (3, [0, 1], 3, ""),
        (3, [0], 3, "a-0 cannot vote, so a restart of a-2"),
        (5, [4], 3, "replicas=3 would stop members: a-3, a-4"),
    ],
)
def test_a_change_must_keep_the_members_and_the_majority(
    monkeypatch: pytest.MonkeyPatch, members: int, down: list[int], replicas: int, told: str
) -> None:
    answers = {f"a-{ordinal}": ordinal not in down for ordinal in range(members)}
    monkeypatch.setattr(check, "read_members", lambda: answers)
    monkeypatch.setattr(check, "WAIT_SECONDS", 0)
    with pytest.raises(SystemExit, match=told) if told else nullcontext():
        check.check_members("ready", replicas, restarts=True)
    with pytest.raises(SystemExit, match=told) if replicas < members else nullcontext():
        check.check_members("ready", replicas, restarts=False)


@pytest.mark.parametrize(
    ("ready", "told"),
    [
        ({0, 1, 2}, ""),
        ({0, 1}, ""),
        ({1, 2}, "a-0 is not ready yet, so a restart of a-2"),
        ({2}, "a-0, a-1 is not ready yet"),
        (set(), ""),
    ],
)
def test_a_voter_that_is_not_ready_counts_as_down(
    monkeypatch: pytest.MonkeyPatch, ready: set[int], told: str
) -> None:
    addresses = {"ready": ready} | {f"a-{ordinal}.peers": {ordinal} for ordinal in range(3)}
    monkeypatch.setattr(check, "read_members", lambda: {"a-0": True, "a-1": True, "a-2": True})
    monkeypatch.setattr(check, "resolves", addresses.get)
    monkeypatch.setattr(check, "WAIT_SECONDS", 0)
    with pytest.raises(SystemExit, match=told) if told else nullcontext():
        check.check_members("ready", 3, restarts=True, peers="peers")
    check.check_members("ready", 3, restarts=False, peers="peers")


@pytest.mark.parametrize(
    ("names", "wait", "told"),
    [
        (["kubernetes.default.svc"], 0, ""),
        ([], 0, "members are unknown"),
        (["kubernetes.default.svc", "ready"], 0, "members are unknown"),
        (["kubernetes.default.svc", "ready"], 3600, "would stop members: a-1"),
    ],
)
def test_silence_is_accepted_only_if_no_node_is_ready(
    monkeypatch: pytest.MonkeyPatch, names: list[str], wait: int, told: str
) -> None:
    attempts = iter([{}, {"a-0": True, "a-1": True}])
    monkeypatch.setattr(check, "read_members", lambda: next(attempts))
    monkeypatch.setattr(check, "resolves", lambda name: name in names)
    monkeypatch.setattr(check, "WAIT_SECONDS", wait)
    monkeypatch.setattr(check, "PAUSE_SECONDS", 0)
    with pytest.raises(SystemExit, match=told) if told else nullcontext():
        check.check_members("ready", 1, restarts=True)


@pytest.mark.parametrize(
    ("file", "cluster_id", "told"),
    [
        ("new", "c", "new cannot be restored .*\ncommands"),
        ("new", "", ""),
        ("new", "c.restored", ""),
        ("current", "c", ""),
        ("", "c", ""),
    ],
)
def test_a_restore_that_would_be_ignored_is_refused(
    monkeypatch: pytest.MonkeyPatch, file: str, cluster_id: str, told: str
) -> None:
    cluster = {"cluster_id": cluster_id} if cluster_id else {}
    monkeypatch.setattr(check, "read_cluster", lambda: cluster)
    monkeypatch.setenv("RESTORE_HELP", "commands")
    with pytest.raises(SystemExit, match=told) if told else nullcontext():
        check.check_restore(file, "current")


@pytest.mark.parametrize(("content", "status"), [("own", 0), ("own", 1), ("older", 0)])
def test_a_pod_applies_only_its_own_declaration_and_is_ready_afterward(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, content: str, status: int
) -> None:
    (file := tmp_path / "cluster.json").write_text(content)
    (applied := tmp_path / "applied").touch()
    monkeypatch.setattr(reconcile, "APPLIED", applied)
    monkeypatch.setattr(reconcile, "RETRY_SECONDS", 0)
    monkeypatch.setattr(reconcile, "wait_for_change", Mock())
    monkeypatch.setattr(subprocess, "call", apply := Mock(return_value=status))
    reconcile.reconcile(file, hashlib.sha256(b"own").hexdigest(), "1")
    assert apply.called == (content == "own")
    for call in apply.call_args_list:
        variables = {"KVORUM_APPLY_REVISION": "1", "KVORUM_APPLY_REVOKE_UNUSABLE": "true"}
        assert call.kwargs["env"] == os.environ | variables | {"KVORUM_APPLY_GRACE": "5m"}
    assert applied.exists() == (apply.called and status == 0)


def test_only_another_cluster_or_token_needs_another_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (file := tmp_path / "cluster.json").touch()
    (token := tmp_path / "tokens/user/secret/token").parent.mkdir(parents=True)
    token.write_text("old")
    applied, ids = reconcile.read_files(file), Mock(side_effect=["c", None, "c", "c.1", "c.1"])
    monkeypatch.setattr(reconcile, "read_cluster_id", ids)
    monkeypatch.setattr(reconcile, "FILES_SECONDS", 0)
    monkeypatch.setattr(reconcile, "CLUSTER_SECONDS", 0)
    reconcile.wait_for_change(file, applied)
    assert ids.call_count == 4
    token.write_text("new")
    reconcile.wait_for_change(file, applied)


@pytest.mark.parametrize(
    ("sender", "missing", "told"),
    [
        (Kind.NODE, 0, ""),
        (Kind.NODE, 1, "interrupted"),
        (Kind.CLIENT, 0, "no certificate of a node"),
    ],
)
def test_only_a_complete_backup_from_a_node_is_stored(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, sender: Kind, missing: int, told: str
) -> None:
    monkeypatch.setattr(restore, "CERTIFICATES", tmp_path)
    certificates = CertificateDirectory(tmp_path)
    certificates.create_ca()
    certificates.issue("tls", sender, ["first"])
    context = restore.tls(ssl.PROTOCOL_TLS_CLIENT)
    certificates.issue("tls", Kind.NODE, ["first"])
    data, file = os.urandom(1_000_000), tmp_path / "snapshot"
    sending, receiving = socket.socketpair()

    def send() -> None:
        with suppress(OSError), context.wrap_socket(sending, server_hostname="first") as connection:
            connection.sendall((len(data) + missing).to_bytes(8) + data)
            connection.unwrap()

    with ThreadPoolExecutor() as pool:
        pool.submit(send)
        with pytest.raises(OSError, match=told) if told else nullcontext():
            restore.store(receiving, file)
    assert not file.exists() if told else file.read_bytes() == data


@pytest.mark.parametrize(
    ("cluster", "runs", "starts"), [("c", False, False), ("c", True, True), ("c.new", False, True)]
)
def test_an_old_volume_does_not_start_in_place_of_a_backup(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cluster: str, runs: bool, starts: bool
) -> None:
    Storage.open(tmp_path, Identity(cluster_id=cluster, node_id=NodeId(1))).close()
    monkeypatch.setattr(restore, "IDENTITY", tmp_path / restore.IDENTITY.name)
    monkeypatch.setattr(restore, "cluster_runs", lambda _: runs)
    with nullcontext() if starts else pytest.raises(SystemExit, match="Nothing is restored"):
        restore.main("receive", "file", "service", "first")
