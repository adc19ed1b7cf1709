"""The functions for other systems, alone. e2e/local/test_other_systems.py runs whole programs."""

import errno
import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

import kvorum
from kvorum._base.platform import system
from kvorum.errors import StorageError
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.rocks import RocksEngine, Role
from tests.support.other_systems import F_FULLFSYNC


@pytest.fixture
def full_sync(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The function that gets the calls with F_FULLFSYNC."""
    fcntl = Mock()
    monkeypatch.setattr(system, "_fcntl", fcntl)
    monkeypatch.setattr(system, "_FULL_SYNC", F_FULLFSYNC)
    return fcntl.fcntl


@pytest.mark.parametrize("role", Role)
def test_on_macos_an_engine_flushes_the_drive(tmp_path: Path, full_sync: Mock, role: Role) -> None:
    RocksEngine.open(tmp_path, role).close()
    full_sync.reset_mock()
    with closing(RocksEngine.open(tmp_path, role)) as engine:
        assert full_sync.call_count == 1  # for the recovered writes
        batch = Batch()
        batch.put(Family.LOG, b"a", b"")
        engine.write(batch)
        engine.sync()
        assert full_sync.call_count == 2
        full_sync.side_effect = OSError(errno.EIO, "the drive failed")
        with pytest.raises(StorageError, match="the drive failed"):
            engine.sync()


def test_a_file_system_without_full_sync_gets_fsync(
    tmp_path: Path, full_sync: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    full_sync.side_effect = OSError(errno.ENOTSUP, "not supported")
    monkeypatch.setattr(os, "fsync", fsync := Mock())
    system.sync_directory(tmp_path)
    fsync.assert_called_once()


def test_a_store_can_be_created_in_a_folder_that_the_finder_has_shown(tmp_path: Path) -> None:
    (tmp_path / ".DS_Store").touch()
    with kvorum.open_sync(tmp_path) as kv:
        assert kv.put("a", 1) == 1
