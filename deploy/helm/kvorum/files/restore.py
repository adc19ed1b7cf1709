"""Brings a backup to the first node of a new cluster: `STEP FILE SERVICE FIRST_NODE`.

The nodes cannot mount the volume with the backups, because a cloud disk belongs to one zone and to
one machine at a time. So a Job sends the file to an init container of the first node. Both sides
need the certificate of a node. Both end as soon as a cluster runs, even if the backup is gone.
"""

import json
import shutil
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

CLIENT_PORT = 7100
TRANSFER_PORT = 7102
CERTIFICATES = Path("/certs")
IDENTITY = Path("/var/lib/kvorum/node/kvorum.json")


def tls(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as gRPC does
    context.load_verify_locations(CERTIFICATES / "ca.crt")
    context.load_cert_chain(CERTIFICATES / "tls.crt", CERTIFICATES / "tls.key")
    context.set_alpn_protocols(["h2"])  # gRPC requires it
    return context


def connect(host: str, port: int) -> ssl.SSLSocket:
    plain = socket.create_connection((host, port), timeout=3)
    plain.settimeout(60)
    return tls(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(plain, server_hostname=host)


def cluster_runs(service: str) -> bool:
    """The Service leads only to nodes that are ready."""
    try:
        connect(service, CLIENT_PORT).close()
    except OSError:
        return False
    print("the cluster runs")
    return True


def send(file: Path, service: str, first_node: str) -> None:
    """Offer the file until the cluster runs, because a pod that is replaced needs it again."""
    if cluster_runs(service):
        return
    if subprocess.call(["kvorum", "snapshot", "verify", file]) != 0:  # noqa: S603, S607 - of the image
        sys.exit(f"backups here: {sorted(path.name for path in file.parent.glob('*.snapshot'))}")
    while not cluster_runs(service):
        try:
            with connect(first_node, TRANSFER_PORT) as connection, file.open("rb") as source:
                connection.sendall(file.stat().st_size.to_bytes(8))
                connection.sendfile(source)
                connection.unwrap()
            print(f"sent {file.name}")
        except OSError as error:
            print(f"waiting for {first_node}: {error}")
        time.sleep(2)


def receive(file: Path, service: str) -> None:
    both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else socket.AF_INET
    with socket.create_server(("", TRANSFER_PORT), family=family, dualstack_ipv6=both) as server:
        server.settimeout(5)
        while not file.exists() and not cluster_runs(service):
            try:
                store(server.accept()[0], file)
            except OSError as error:
                print(f"waiting for the Job that sends the backup: {error}")


def store(plain: socket.socket, file: Path) -> None:
    """Create the file only if a node has sent all of it."""
    plain.settimeout(60)
    part = file.with_suffix(".part")
    with tls(ssl.PROTOCOL_TLS_SERVER).wrap_socket(plain, server_side=True) as connection:
        names = (connection.getpeercert() or {}).get("subjectAltName", ())
        if ("URI", "urn:kvorum:node") not in list(names):
            raise PermissionError("the sender has no certificate of a node")
        with connection.makefile("rb") as source, part.open("wb") as target:
            size = int.from_bytes(source.read(8))
            shutil.copyfileobj(source, target)
        if size == 0 or part.stat().st_size != size:
            raise ConnectionError("the transfer was interrupted")
        connection.unwrap()
    part.rename(file)


def refuse_other_data(service: str) -> None:
    """Keep an old volume from starting in place of the backup. A restored cluster's ID has a dot.

    Helm notices such volumes earlier, but `helm template` and Argo CD cannot see them.
    """
    if "." not in json.loads(IDENTITY.read_text())["cluster_id"] and not cluster_runs(service):
        sys.exit(
            "Nothing is restored, because this volume has the data of another cluster. Remove the"
            " value `restore` to continue with it, or delete the volumes of all nodes:"
            " docs/operations/kubernetes-runbooks.md"
        )


def main(step: str, file: str, service: str, first_node: str) -> None:
    is_first = socket.gethostname() == first_node.partition(".")[0]
    if step == "look" and cluster_runs(service):
        Path(file).touch()  # prevents the download from S3
    elif step == "send":
        send(Path(file), service, first_node)
    elif step == "receive" and IDENTITY.exists():
        refuse_other_data(service)
    elif step == "receive" and is_first:
        receive(Path(file), service)


if __name__ == "__main__":
    main(*sys.argv[1:])
