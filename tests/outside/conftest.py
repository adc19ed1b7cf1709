"""Fixtures for programs that were written for etcd. Only `make test-outside` runs these tests."""

from collections.abc import Iterator

import pytest

from tests.support.etcd.gateways import Served, served_cluster


@pytest.fixture
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """Three new nodes with two gateways."""
    with served_cluster(tmp_path_factory.mktemp("nodes")) as running:
        yield running
