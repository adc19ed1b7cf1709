"""The scripts in the Jobs of the Helm chart."""

import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from deploy.helm.kvorum.files import check, restore
from kvorum.security.certificates import CertificateDirectory, Kind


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
        check.check_members("ready", replicas)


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
        check.check_members("ready", 1)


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
