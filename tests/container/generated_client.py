"""A client with only gRPC and the generated messages: `generated_client.py TARGET SERVICE_CONFIG`.

It runs in the pod of the application, and fails unless all three nodes answer and a write succeeds.
"""

import os
import sys
import time
from pathlib import Path

import grpc

from kvorumpb.v1.cluster_pb2 import GetStatusResponse
from kvorumpb.v1.kv_pb2 import GetRequest, GetResponse, PutRequest

if __name__ == "__main__":
    target, service_config = sys.argv[1:]
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(Path(os.environ["KVORUM_TLS_CA"]).read_bytes()),
        grpc.access_token_call_credentials(Path(os.environ["KVORUM_TOKEN_FILE"]).read_text()),
    )
    channel = grpc.secure_channel(target, credentials, [("grpc.service_config", service_config)])

    def call(method: str, request: bytes) -> bytes:
        return channel.unary_unary(f"/kvorumpb.v1.{method}")(request)

    put = PutRequest(namespace="shop", key=b"generated", value=target.encode())
    call("KV/Put", put.SerializeToString())
    get = GetRequest(namespace="shop", key=put.key).SerializeToString()
    assert GetResponse.FromString(call("KV/Get", get)).record.value == put.value

    nodes, deadline = set[str](), time.monotonic() + 60
    status = channel.unary_unary("/kvorumpb.v1.Cluster/GetStatus")
    while len(nodes) < 3:
        assert time.monotonic() < deadline, f"only {nodes} answer"
        reply = status(b"", metadata=[("kvorum-namespace", "shop")])
        nodes.add(GetStatusResponse.FromString(reply).name)
