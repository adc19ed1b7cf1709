"""The commands with which the Helm chart copies backups, with a bucket that encrypts with KMS."""

import base64
import hashlib
import os
import subprocess
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from tests.support.deploy.manifests import pod_specs, program, render_chart
from tests.support.deploy.pods import started

pytestmark = pytest.mark.slow


@pytest.fixture
def endpoint() -> Iterator[str]:
    """A server whose ETags are no MD5 sums. It stores only uploads with a correct checksum."""
    stored = {"/bucket": b"<ListBucketResult/>"}

    class Bucket(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            checksum = hashlib.md5(body, usedforsecurity=False).digest()
            if base64.b64decode(self.headers["Content-MD5"]) == checksum:
                stored[self.path.partition("?")[0]] = body
            self.do_GET()

        def do_HEAD(self) -> bytes:
            body = stored.get(self.path.partition("?")[0], b"")
            self.send_response(200 if body else 404)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("ETag", f'"{"1" * 32}"')
            self.end_headers()
            return body

        def do_GET(self) -> None:
            self.wfile.write(self.do_HEAD())

    with ThreadingHTTPServer(("127.0.0.1", 0), Bucket) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("provider", ["Other", "GCS"])
def test_a_backup_is_uploaded_and_downloaded(endpoint: str, tmp_path: Path, provider: str) -> None:
    values = {
        "s3": {"endpoint": endpoint, "options": {"provider": provider}},
        "backup": {"s3Path": "bucket"},
        "restore": {"s3Path": "bucket", "file": "a.snapshot"},
    }
    containers = {
        container["name"]: container
        for _, _, pod in pod_specs(render_chart(values))
        for container in pod.get("initContainers", []) + pod["containers"]
    }
    variables = {
        "PATH": f"{Path(program('rclone')).parent}:{os.defpath}",
        "AWS_ACCESS_KEY_ID": "operator",
        "AWS_SECRET_ACCESS_KEY": "password",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    (tmp_path / "backups").mkdir()
    (tmp_path / "backups/a.snapshot").write_text("data")
    for name in ("upload", "download"):
        start = started([], containers[name], pod=name)
        assert start.environment["RCLONE_S3_ENDPOINT"] == endpoint
        assert start.environment["RCLONE_S3_PROVIDER"] == provider
        command = [word.removeprefix("/") for word in start.command]
        subprocess.run(command, cwd=tmp_path, env=variables | start.environment, check=True)
    assert (tmp_path / "restore/a.snapshot").read_text() == "data"
