"""Builds the images of the tests from packages, so that no image registry is needed."""

import shutil
from pathlib import Path
from typing import Final

import kvorum
from tests.container.podman import Podman, run
from tests.support.deploy.image import DOCKERFILE, instruction, pairs
from tests.support.deploy.manifests import program
from tests.support.deploy.sandbox import ROOT
from tests.support.releases import PREVIOUS, extract

IMAGE: Final = f"localhost/kvorum:{kvorum.__version__}"
PREVIOUS_IMAGE: Final = "localhost/kvorum:previous"
BASE: Final = f"docker.io/library/{pairs('ARG')['PYTHON']}"
PATH: Final = "/opt/python/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def build_image(podman: Podman, directory: Path) -> None:
    """Build the Dockerfile. Debian with the Python of conda-forge takes the place of its base."""
    version, _, suite = BASE.partition(":")[2].split("-")  # python:3.14-slim-trixie
    archive = directory / "base.tar"
    python = (
        'micromamba create --quiet --yes --prefix "$1/opt/python" --relocate-prefix /opt/python '
        f"--always-copy --channel conda-forge python={version} pip"
    )
    options = ("--variant=minbase", f"--customize-hook={python}")
    run("mmdebstrap", *options, suite, archive, _mirror())  # It is faster than debootstrap.
    podman("import", "--change", f"ENV PATH={PATH}", archive, BASE)
    _build(podman, IMAGE, DOCKERFILE, ROOT)


def _build_previous_image(podman: Podman, directory: Path) -> None:
    """The last release on top of the current image, which saves installing its dependencies."""
    sources = extract(PREVIOUS, directory)
    (file := directory / "Dockerfile").write_text(f"""
        FROM {IMAGE}
        USER 0
        COPY . /src
        RUN pip --python /opt/kvorum/bin/python install --no-deps --force-reinstall /src
        USER {instruction("USER")}
    """)
    _build(podman, PREVIOUS_IMAGE, file, sources)


def _build(podman: Podman, image: str, file: Path, context: Path) -> None:
    # The build downloads packages as this machine does. Its settings do not get into the image.
    settings = [path for path in ("/etc/pip.conf", "/etc/ssl/certs") if Path(path).exists()]
    podman(
        *("build", "--format", "docker", "--file", file, "--tag", image),
        *("--network", "host", "--isolation", "chroot", "--layers=false"),
        *(f"--volume={path}:{path}:ro" for path in settings),
        context,
    )


def save_images(podman: Podman, directory: Path) -> Path:
    """Write an archive with kvorum, rclone, and the image that holds the namespaces of a pod."""
    _build_previous_image(podman, directory)
    shutil.copy("/usr/bin/catatonit", directory)
    shutil.copy(program("rclone"), directory)
    others = {
        "localhost/pause:test": 'FROM scratch\nCOPY catatonit /\nENTRYPOINT ["/catatonit", "-P"]',
        "localhost/rclone:test": f'FROM {BASE}\nCOPY rclone /usr/local/bin/\nENTRYPOINT ["rclone"]',
    }
    for name, instructions in others.items():
        (directory / "Dockerfile").write_text(instructions)
        podman("build", "--layers=false", "--tag", name, directory)
    archive = directory / "images.tar"
    podman("save", "--multi-image-archive", "--output", archive, IMAGE, PREVIOUS_IMAGE, *others)
    return archive


def _mirror() -> str:
    """The Debian mirror that this machine is configured to use."""
    origin = ("Created-By: Packages", "Origin: Debian", "Label: Debian")
    mirrors = run("apt-get", "indextargets", "--format", "$(REPO_URI)", *origin).split()
    if not mirrors:
        raise RuntimeError(
            "the configuration of apt has no Debian mirror, or needs an apt-get update"
        )
    return mirrors[0]
