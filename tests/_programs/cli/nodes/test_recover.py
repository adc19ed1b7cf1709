"""`kvorum recover`: its output, its question, and when it changes nothing."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from kvorum._programs.cli.nodes import lost_groups
from kvorum_node.bootstrap import recover
from kvorum_node.bootstrap.recover import examine
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import Entry, EntryKind, HardState, Index, NodeId
from kvorum_node.storage.engine import Batch
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.command_pb2 import CommandBatch
from tests.support.command_line import AdminStub, kvorum

pytestmark = pytest.mark.slow


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """The data directory of a store with one record."""
    path = tmp_path / "n1"
    assert kvorum("put", "k", "v", "--target", str(path)).status == 0
    return path


def test_the_last_entry_is_shown(data_dir: Path) -> None:
    ran = kvorum("recover", "--data-dir", str(data_dir))
    found = examine(data_dir)
    shown = dict(line.split(maxsplit=1) for line in ran.out.splitlines() if "last" not in line)
    assert f"last entry {found.last}" in ran.out
    assert shown["node"].strip() == "n1"
    assert shown["cluster"].strip() == found.identity.cluster_id
    assert shown["applied"].strip() == f"{found.applied} (revision 1)"
    assert shown["members"].strip() == "n1 (voter)"
    assert f"kvorum recover --data-dir {data_dir} --force-new-cluster" in ran.err
    assert examine(data_dir) == found


def test_advice_and_warning_depend_on_the_other_voters(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cases are an embedded store, a single voter, and one of several voters."""
    embedded = examine(data_dir)
    addresses = {NodeId(node): f"h{node}:1" for node in (1, 2, 3)}
    several = Configuration.of(addresses)
    alone = replace(several, voters=several.voters - {2, 3}, learners=frozenset({NodeId(2)}))
    for configuration, advice, warning in (
        (embedded.configuration, "This is the store of a program", "No data is\nlost"),
        (alone, "n1 is the only voter", "No write is lost.\nn2 must never be started"),
        (
            several,
            "If a majority of the voters still exists, start them",
            "had not reached n1 are lost",
        ),
    ):
        found = replace(embedded, configuration=configuration)
        monkeypatch.setattr(recover, "examine", lambda _, found=found: found)
        shown = kvorum("recover", "--data-dir", str(data_dir))
        assert advice in shown.err
        assert shown.out.partition("members")[2].split()[0] == "n1"
        force = ("--force-new-cluster", "--advertise", "h1:1")
        assert warning in kvorum("recover", "--data-dir", str(data_dir), *force, stdin="n\n").err


def test_what_is_applied_counts_as_committed(data_dir: Path) -> None:
    found = examine(data_dir)
    assert found.applied > 0
    assert replace(found, hard_state=HardState(commit=Index(0))).committed == found.applied
    later = Index(found.applied + 1)
    assert replace(found, hard_state=HardState(commit=later)).committed == later


def test_it_shows_the_same_to_scripts(data_dir: Path) -> None:
    shown = json.loads(kvorum("recover", "--data-dir", str(data_dir), "--json").out)
    found = examine(data_dir)
    assert shown == {
        "name": "n1",
        "cluster_id": found.identity.cluster_id,
        "last": str(found.last),
        "last_index": found.last.index,
        "last_term": found.last.term,
        "term": found.hard_state.term,
        "commit_index": found.committed,
        "applied_index": found.applied,
        "revision": 1,
        "members": [{"name": "n1", "address": "", "kind": "voter"}],
    }


@pytest.mark.parametrize("answer", ["n\n", "\n", ""])
def test_without_a_yes_nothing_is_done(data_dir: Path, answer: str) -> None:
    before = examine(data_dir)
    force = ("--force-new-cluster", "--advertise", "127.0.0.1:1")
    ran = kvorum("recover", "--data-dir", str(data_dir), *force, stdin=answer)
    assert ran.status == 1
    assert "must connect to\nkvorum://127.0.0.1:1" in ran.err
    assert examine(data_dir) == before


def test_a_yes_applies_only_to_the_state_that_was_shown(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = examine(data_dir)
    states = iter([replace(before, revision=before.revision - 1), before])
    monkeypatch.setattr(recover, "examine", lambda _: next(states))
    force = ("--force-new-cluster", "--advertise", "127.0.0.1:1")
    ran = kvorum("recover", "--data-dir", str(data_dir), *force, stdin="y\n")
    assert (ran.status, "has changed in the meantime" in ran.err) == (1, True)
    assert examine(data_dir) == before


def test_after_a_yes_it_says_how_to_go_on(data_dir: Path) -> None:
    force = ("--force-new-cluster", "--advertise", "127.0.0.1:1")
    ran = kvorum("recover", "--data-dir", str(data_dir), *force, stdin="y\n")
    made = examine(data_dir)
    assert ran.status == 0
    assert f"n1 is the only member of the new cluster {made.identity.cluster_id}" in ran.out
    assert f"  kvorum node n1 --data-dir {data_dir} --listen 127.0.0.1:1\n" in ran.out
    assert "  kvorum member add HOST:PORT --target kvorum://127.0.0.1:1\n" in ran.out
    assert made.address == "127.0.0.1:1"
    assert "If the node used TLS, add its --tls-ca" in ran.err


@pytest.mark.parametrize("has_users", [True, False])
def test_the_command_for_a_secured_cluster_has_the_tls_options(
    data_dir: Path, has_users: bool
) -> None:
    """Either the log has users that the state lacks, as after a crash, or variables name a CA."""
    rules = AccessRules(version=1, enabled=True, users=[{"name": "web"}])
    change = CommandBatch(format=2, commands=[{"set_access": {"rules": rules.SerializeToString()}}])
    three = Configuration.of({NodeId(node): f"h{node}:7100" for node in (1, 2, 3)})
    with recover.opened(data_dir) as (storage, log, found):
        batch, (index, term) = Batch(), (found.last.index, found.last.term)
        entries = [
            Entry(Index(index + 1), term, EntryKind.CONFIGURATION, three.encode()),
            Entry(Index(index + 2), term, EntryKind.COMMANDS, change.SerializeToString()),
        ]
        log.append(batch, entries if has_users else entries[:1])
        storage.log.write(batch)
        storage.log.sync()
    env = {} if has_users else {"KVORUM_TLS_CA": "ca.crt", "KVORUM_PEER_PORT": "7101"}
    ran = kvorum("recover", "--data-dir", str(data_dir), "--force-new-cluster", "--yes", env=env)
    assert "h1:7100 --tls-ca ca.crt --tls-cert n1.crt --tls-key n1.key --peer-port 7101" in ran.out
    assert ("revoked later are valid again" in ran.err) is has_users


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ["--advertise", "0.0.0.0:1"],
            "error: --advertise: '0.0.0.0:1' means all addresses of a machine",
        ),
        (["--advertise", "nonsense"], "error: --advertise: 'nonsense' is not an address"),
        (["--force-new-cluster"], "and has no address: set one with --advertise"),
        (["--force-new-cluster", "--yes"], "and has no address: set one with --advertise"),
    ],
)
def test_what_is_wrong_is_one_line(data_dir: Path, arguments: list[str], message: str) -> None:
    ran = kvorum("recover", "--data-dir", str(data_dir), *arguments)
    assert (ran.status, ran.out) == (1, "")
    assert message in ran.err
    assert ran.err.count("\n") == 1


def test_a_directory_without_a_node_is_not_changed(tmp_path: Path) -> None:
    ran = kvorum("recover", "--data-dir", str(tmp_path / "x"), "--force-new-cluster", "--yes")
    assert (ran.status, ran.err) == (1, f"error: {tmp_path / 'x'} has no data of a node\n")
    assert list(tmp_path.iterdir()) == []


def test_a_namespace_is_recovered_only_in_the_state_that_was_shown(monkeypatch):
    AdminStub().install(monkeypatch)
    shown, later = ([SimpleNamespace(name=name, survivor=None)] for name in ("a/0", "a/1"))
    monkeypatch.setattr(lost_groups, "find_losses", AsyncMock(side_effect=[shown, later]))
    monkeypatch.setattr(lost_groups, "lost_nodes", lambda _: ["n2"])
    monkeypatch.setattr(lost_groups, "recover", recovering := AsyncMock())
    ran = kvorum("namespace", "recover", "a", "--empty", "--target", "h1:1", stdin="y\n")
    assert (ran.status, "have changed in the meantime" in ran.err) == (1, True)
    recovering.assert_not_called()
