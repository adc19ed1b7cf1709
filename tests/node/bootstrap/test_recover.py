"""A surviving data directory: its content, and a new cluster from it, also after interruptions."""

from pathlib import Path

import pytest

from kvorum.errors import DataDirectoryInUse, StorageError
from kvorum_node.bootstrap.recover import CannotRecover, examine, force_new_cluster
from kvorum_node.machine import Machine
from kvorum_node.raft.configuration import AddLearner, Configuration, Remove
from kvorum_node.raft.types import (
    DEFAULT_GROUP,
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    Position,
    Term,
)
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.engine import Batch
from kvorum_node.storage.raft_log import RaftLogStore

MEMBERS = {NodeId(n): f"h{n}:7100" for n in (1, 2, 3)}
IDENTITY = Identity("old", NodeId(1))


def entry(index: int, term: int, configuration: Configuration | None = None) -> Entry:
    if configuration is None:
        return Entry(Index(index), Term(term), EntryKind.NOOP)
    return Entry(Index(index), Term(term), EntryKind.CONFIGURATION, configuration.encode())


def fill(path: Path, *more: Entry, configuration: Configuration | None = None) -> None:
    """The directory of n1. It has voted for n2 in term 3, and applied three of five entries."""
    storage = Storage.open(path, IDENTITY)
    log = RaftLogStore(storage.log, DEFAULT_GROUP)
    batch = Batch()
    log.bootstrap(batch, configuration or Configuration.of(MEMBERS))
    entries = [*(entry(index, 1) for index in (1, 2, 3)), entry(4, 2), entry(5, 2), *more]
    log.append(batch, entries)
    log.save_hard_state(batch, HardState(Term(3), NodeId(2), Index(4)))
    storage.log.write(batch)
    storage.log.sync()
    Machine(storage.state, DEFAULT_GROUP).apply(entries[:3])
    storage.state.sync()
    storage.close()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    fill(tmp_path / "n1")
    return tmp_path / "n1"


def test_the_content_of_a_directory(path: Path) -> None:
    found = examine(path)
    assert found.identity == IDENTITY
    assert found.last == Position(Index(5), Term(2))
    assert found.hard_state == HardState(Term(3), NodeId(2), Index(4))
    assert (found.applied, found.revision) == (3, 0)
    assert found.configuration == Configuration.of(MEMBERS)
    assert found.address == "h1:7100"
    assert examine(path) == found


def test_a_running_node_is_left_alone(path: Path) -> None:
    storage = Storage.open(path, IDENTITY)
    try:
        for act in (examine, force_new_cluster):
            with pytest.raises(DataDirectoryInUse):
                act(path)
    finally:
        storage.close()
    assert examine(path).identity == IDENTITY


def test_a_directory_without_a_node_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for nothing in (tmp_path / "nothing", tmp_path, tmp_path / "file"):
        with pytest.raises(CannotRecover, match="has no data of a node"):
            force_new_cluster(nothing)
    assert [one.name for one in tmp_path.iterdir()] == ["file"]


def test_a_survivor_becomes_the_only_voter_and_keeps_its_data(path: Path) -> None:
    made = force_new_cluster(path)
    assert made.identity.node_id == 1
    assert made.identity.cluster_id not in ("", "old")
    assert made.last == Position(Index(6), Term(4))
    # There is no vote, because the old one belongs to a term of the old cluster.
    assert made.hard_state == HardState(Term(4), None, Index(5))
    assert made.applied == 5
    assert made.configuration == Configuration(
        voters=frozenset({NodeId(1)}), addresses={NodeId(1): "h1:7100"}, last_id=NodeId(3)
    )
    storage = Storage.open(path, made.identity)
    try:
        log = RaftLogStore(storage.log, DEFAULT_GROUP)
        assert log.first_index() == 6, "new members need a snapshot with the skipped revisions"
    finally:
        storage.close()


def test_each_recovery_skips_revisions_unless_no_write_is_lost(path: Path, tmp_path: Path) -> None:
    fill(tmp_path / "copy")
    first = force_new_cluster(path).revision
    assert 10**15 < first < force_new_cluster(tmp_path / "copy").revision
    assert force_new_cluster(path).revision == first


def test_it_can_get_a_new_address(path: Path) -> None:
    made = force_new_cluster(path, address="h9:7100")
    assert made.address == "h9:7100"
    assert force_new_cluster(path).address == "h9:7100"


def test_it_needs_an_address(tmp_path: Path) -> None:
    fill(tmp_path, configuration=Configuration.of({NodeId(1): ""}))
    with pytest.raises(CannotRecover, match="set one with --advertise"):
        force_new_cluster(tmp_path)
    assert examine(tmp_path).identity == IDENTITY


def test_a_pending_membership_change_ends(tmp_path: Path) -> None:
    joint = Configuration.of(MEMBERS).enter_joint([Remove(NodeId(1))])
    fill(tmp_path, entry(6, 3, joint))
    assert force_new_cluster(tmp_path).configuration.all_voters == {1}


def test_a_learner_can_be_the_survivor(tmp_path: Path) -> None:
    others = {node: address for node, address in MEMBERS.items() if node != 1}
    learning = Configuration.of(others).change_in_one_step([AddLearner(NodeId(9), "h9:7100")])
    storage = Storage.open(tmp_path, Identity("old", NodeId(9)))
    log = RaftLogStore(storage.log, DEFAULT_GROUP)
    batch = Batch()
    log.bootstrap(batch, learning)
    storage.log.write(batch)
    storage.log.sync()
    storage.close()
    made = force_new_cluster(tmp_path)
    assert made.configuration.voters == {9}
    assert made.configuration.last_id == 9
    assert made.last == Position(Index(1), Term(1))


@pytest.mark.parametrize("known", [Configuration(), Configuration.of({NodeId(2): "h2:7100"})])
def test_a_removed_member_is_refused(tmp_path: Path, known: Configuration) -> None:
    fill(tmp_path, configuration=known)
    with pytest.raises(CannotRecover, match="n1 is not a member of its cluster"):
        force_new_cluster(tmp_path)
    assert examine(tmp_path).identity == IDENTITY


def test_an_interruption_before_the_new_id_changes_nothing(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = examine(path)

    def fail(*_: object) -> None:
        raise StorageError("the disk is full")

    with monkeypatch.context() as broken:
        broken.setattr(Storage, "replace_identity", fail)
        with pytest.raises(StorageError, match="full"):
            force_new_cluster(path)
    assert examine(path) == before


def test_after_an_interruption_with_the_new_id_it_cannot_commit(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = examine(path)

    def fail(*_: object) -> None:
        raise StorageError("the power is gone")

    with monkeypatch.context() as broken:
        broken.setattr(RaftLogStore, "append", fail)
        with pytest.raises(StorageError, match="gone"):
            force_new_cluster(path)
    between = examine(path)
    # It has already left the old cluster, but still has the old members, so it cannot commit alone.
    assert between.identity.cluster_id != "old"
    assert (between.last, between.configuration) == (before.last, before.configuration)
    assert between.hard_state == HardState(Term(3), NodeId(2), Index(5))
    assert force_new_cluster(path).configuration.voters == {1}


def test_it_can_be_repeated(path: Path) -> None:
    once = force_new_cluster(path)
    again = force_new_cluster(path)
    assert again.identity.cluster_id != once.identity.cluster_id
    assert again.last == Position(Index(7), Term(5))
    assert again.configuration == once.configuration
