"""Builds load.go with a client that is generated from the protocol.

python -m tools.bench.build FILE
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tools.support import go

PROTO: Final = Path(__file__).parents[2] / "proto"
PLUGINS: Final = {
    "go": "google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12",
    "go-grpc": "google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2",
}


def build(directory: Path) -> Path:
    """Build the program in an empty directory, and return its path."""
    module = directory / "load"
    module.mkdir()
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}", f"-I{PROTO / 'imports'}"]
    for name, package in PLUGINS.items():
        plugin = go.build(directory / name, package)
        protoc += [f"--plugin=protoc-gen-{name}={plugin}", f"--{name}_out={module}"]
    subprocess.run([*protoc, *PROTO.glob("kvorumpb/v1/*.proto")], check=True)
    return go.build(module, go.ETCD_CLIENT, Path(__file__).with_name("load.go"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        shutil.copy(build(Path(temporary)), sys.argv[1])
