"""Builds the image once. Only `make test-container` and `make test-kubelet` run this folder."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.container.images import build_image, save_images
from tests.container.kubernetes import check_requirements, kubernetes
from tests.container.podman import PACKAGES, Podman, install_packages
from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.sandbox import ROOT

DIAGNOSIS = """
kubectl get pods,persistentvolumeclaims --all-namespaces --output wide
kubectl events --all-namespaces --types Warning
tail --lines 20 log/pods/*/*/*.log
"""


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


@pytest.fixture(scope="module")
def plane(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ControlPlane]:
    """A new Kubernetes for each module, because the modules use the same namespaces."""
    check_requirements()  # before the build of the image, which takes minutes
    install_packages("containerd", "containernetworking-plugins", "iproute2")
    images = save_images(request.getfixturevalue("podman"), tmp_path_factory.mktemp("images"))
    directory = tmp_path_factory.mktemp("kubernetes")
    shutil.copytree(ROOT / "deploy", directory / "deploy")
    shutil.copy(Path(__file__).with_name("values.yaml"), directory)
    with kubernetes(directory, images) as plane:
        shutil.rmtree(images.parent)
        yield plane
        if request.session.testsfailed:
            print(plane.run(DIAGNOSIS).stdout, f"All logs are in {directory}.")
