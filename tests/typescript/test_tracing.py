"""The spans of the installed package in a program with OpenTelemetry."""

import asyncio
import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PACKAGES = ("api@1.10", "sdk-trace@3.2", "context-async-hooks@3.2", "instrumentation-grpc@0.303")

PROGRAM = """
const { context, trace } = require("@opentelemetry/api");
const { AsyncLocalStorageContextManager } = require("@opentelemetry/context-async-hooks");
const sdk = require("@opentelemetry/sdk-trace"), exporter = new sdk.InMemorySpanExporter();
const spanProcessors = [new sdk.SimpleSpanProcessor({ exporter })];
trace.setGlobalTracerProvider(new sdk.TracerProvider({ spanProcessors }));
context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
new (require("@opentelemetry/instrumentation-grpc").GrpcInstrumentation)();
const { Counter, Kvorum, RateLimiter } = require("kvorum");
const tracer = trace.getTracer("shop"), kv = Kvorum.open();

const request = (name) => tracer.startActiveSpan(name, async (span) => {
  await kv.put(`secret:${name}`, "text");
  await kv.get(`secret:${name}`);
  await kv.list({ prefix: "secret:" });
  await new RateLimiter(kv, "api", { limit: 9, windowMs: 1000 }).check(name);
  const add = { key: Buffer.from(`secret:${name}`), amount: 1n };
  await kv.txn({ operations: [{ add }] }).catch(() => {});
  span.end();
});
process.once("beforeExit", () => console.log(JSON.stringify(exporter.getFinishedSpans().map(
  (span) => ({ id: span.spanContext().spanId, parent: span.parentSpanContext?.spanId,
    name: span.name, attributes: span.attributes, status: span.status }),
))));
request("first").then(() => Promise.all(["a", "b", "c"].map(request)))
  .then(() => kv.get("outside")).then(() => kv.close());
"""


async def test_each_request_has_the_spans_of_its_calls(
    project: Path, node: SecuredNode, tmp_path: Path
) -> None:
    [package] = map(str, await asyncio.to_thread(lambda: list(project.glob("kvorum-*.tgz"))))
    names = [f"@opentelemetry/{name}" for name in PACKAGES]
    install = ["npm", "install", "--no-audit", "--prefix", str(tmp_path), package, *names]
    await asyncio.to_thread(subprocess.run, install, check=True)
    variables = {
        "KVORUM_TARGET": node.address,
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TOKEN": node.tokens["administrator"],
    }
    printed = await asyncio.to_thread(
        subprocess.check_output,
        ["node", "-e", PROGRAM],
        cwd=tmp_path,
        env=os.environ | variables,
        text=True,
        timeout=DEADLINE_SECONDS,
    )
    spans = json.loads(printed)
    roots = [span for span in spans if "parent" not in span]
    requests = [span for span in roots if not span["name"].startswith("grpc.")]
    assert sorted(span["name"] for span in requests) == ["a", "b", "c", "first"]
    for request in requests:
        calls = [span for span in spans if span.get("parent") == request["id"]]
        assert [span["name"] for span in calls] == ["put", "get", "list", "rate_limit", "add"]
        assert [span["status"]["code"] for span in calls] == [0, 0, 0, 0, 2]
        assert calls[-1]["attributes"] == {
            "db.system.name": "kvorum",
            "db.operation.name": "add",
            "error.type": "NOT_AN_INTEGER",
        }
    rpcs = {span["name"].rpartition("/")[2] for span in spans if span["name"].startswith("grpc.")}
    assert "GetNamespaces" in rpcs
    assert "Session" not in rpcs
    assert "secret" not in printed
