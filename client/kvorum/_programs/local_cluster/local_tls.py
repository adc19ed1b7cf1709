"""TLS for a local cluster: one certificate for all nodes, and one for the user.

All nodes have the same host, so they cannot share a `peer_port`. They serve clients and peers on
the same port, and therefore require a certificate from every client.
"""

import os
from pathlib import Path
from typing import Final

from kvorum._base.security.tls import TLS

HOSTS: Final = ("127.0.0.1", "localhost", "::1")
RENEW_DAYS: Final = 30
"""`kvorum cluster up` renews certificates that expire within this time."""


def certificates_of(directory: Path) -> Path:
    """Return the directory for the certificates of a cluster."""
    return directory / "certs"


def create_certificates(directory: Path) -> tuple[str, ...]:
    """Create or renew the certificates. Returns the TLS arguments for `kvorum node`."""
    from kvorum._base.security.certificates import (  # noqa: PLC0415 - of the extra `node`
        CertificateDirectory,
        Kind,
    )

    path = certificates_of(directory).absolute()
    certificates = CertificateDirectory(path)
    if not (path / "ca.crt").exists():
        certificates.create_ca()
    if not (path / "admin.crt").exists():
        certificates.issue("node", Kind.NODE, HOSTS)
        certificates.issue("admin", Kind.ADMINISTRATOR)
    certificates.renew(within_days=RENEW_DAYS)
    files = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
    return tuple(
        text for name, file in files.items() for text in (f"--tls-{name}", str(path / file))
    )


def tls_of(directory: Path) -> TLS | None:
    """Return the TLS settings for clients of the cluster, or None if it does not use TLS."""
    path = certificates_of(directory)
    if not (path / "admin.crt").exists():
        return None
    return TLS(ca=path / "ca.crt", cert=path / "admin.crt", key=path / "admin.key")


def variables_of(directory: Path) -> dict[str, str]:
    """Return the environment variables with which clients connect to the cluster."""
    tls = tls_of(directory.absolute())
    if tls is None:
        return {}
    return {f"KVORUM_TLS_{name.upper()}": str(getattr(tls, name)) for name in ("ca", "cert", "key")}


def set_variables(directory: Path) -> None:
    """Use the certificates of the cluster in this process, unless TLS variables are set."""
    if not any(name.startswith("KVORUM_TLS") for name in os.environ):
        variables = variables_of(directory)
        os.environ.update(variables)
        if variables:
            os.environ.pop("KVORUM_PEER_PORT", None)  # it belongs to another cluster
