"""Builds the image once. Only `make test-container` and `make test-kubelet` run this folder."""

from collections.abc import Iterator

import pytest

from tests.container.images import build_image
from tests.container.podman import PACKAGES, Podman, install_packages


@pytest.fixture(scope="session")
def podman(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    """Podman with the image."""
    install_packages(*PACKAGES)
    directory = tmp_path_factory.mktemp("podman")
    podman = Podman(directory)
    try:
        build_image(podman, directory)
        yield podman
    finally:
        podman.remove_all()
