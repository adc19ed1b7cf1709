"""A base image for the Dockerfile, made of Debian packages: no image registry is needed."""

from pathlib import Path
from typing import Final

from tests.container.podman import Podman, run
from tests.support.image import pairs

PACKAGES: Final = ("python-is-python3", "python3-pip")
PATH: Final = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def import_base_image(podman: Podman, directory: Path) -> None:
    """Import a Debian system under the name of the image that the Dockerfile starts from."""
    image = pairs("ARG")["PYTHON"]  # python:3.13-slim-trixie
    suite = image.rpartition("-")[2]
    archive = directory / "base.tar"
    options = ("--variant=minbase", f"--include={','.join(PACKAGES)}")
    run("mmdebstrap", *options, suite, archive, _mirror())  # It is faster than debootstrap.
    podman("import", "--change", f"ENV PATH={PATH}", archive, f"docker.io/library/{image}")


def _mirror() -> str:
    """The Debian mirror that this machine is configured to use."""
    origin = ("Created-By: Packages", "Origin: Debian", "Label: Debian")
    mirrors = run("apt-get", "indextargets", "--format", "$(REPO_URI)", *origin).split()
    if not mirrors:
        raise RuntimeError(
            "the configuration of apt has no Debian mirror, or needs an apt-get update"
        )
    return mirrors[0]
