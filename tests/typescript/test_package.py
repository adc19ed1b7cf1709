"""The installed package in programs that use CommonJS, and the examples of its reference."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.node.secured import SecuredNode
from tests.support.typescript import README, copy_sources, install
from tests.support.typescript_manual import REFERENCE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def run(directory: Path, command: str, **variables: str) -> str:
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    env = os.environ | path | variables
    ended = subprocess.run(
        command.split(), cwd=directory, env=env, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "Warning" not in ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def commonjs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project without ES modules, which has installed kvorum as a production image does."""
    root = tmp_path_factory.mktemp("commonjs")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("NODE_ENV", "production")
        install(root / "project", root / "checkout")
    run(root / "project", "npm pkg delete type")
    # TypeScript 5 ignores the field `exports` with `module: commonjs`.
    run(
        root / "project",
        "npm install --no-audit esbuild@0.28 jest@30 typescript@5.9 @types/node@26",
    )
    return root / "project"


def test_a_failed_build_fails_the_installation(tmp_path: Path) -> None:
    [command] = re.findall(r"^    npm ci --prefix.*\n(.*)\n", README, re.M)
    (tmp_path / "package.json").write_text('{"name": "shop", "version": "1.0.0"}')
    variables = os.environ | {"KVORUM": str(tmp_path / "absent")}
    assert subprocess.run(
        ["bash", "-c", command], cwd=tmp_path, env=variables, check=False
    ).returncode


def test_jest_starts_one_node(commonjs: Path, tmp_path: Path) -> None:
    for name, code in re.findall(r"```javascript\n// (\S+)\n(.*?)```", REFERENCE, re.S):
        (commonjs / name).write_text(code)
    run(commonjs, "node_modules/.bin/jest", TMPDIR=str(tmp_path))
    assert not list(tmp_path.glob("kvorum-*/*"))

    [faking] = re.findall(r"`(jest.useFakeTimers.*?)`", REFERENCE)
    (commonjs / "faked.test.js").write_text(f"""
        const kv = require("kvorum").Kvorum.open();
        afterAll(() => kv.close());
        test("calls work with fake timers", async () => {{
          await kv.ready();
          {faking};
          for (let i = 0; i < 5; i++) await kv.put("faked", i);
          expect(await kv.get("faked")).toBe(4);
        }}, 60_000);
    """)
    # Jest warns if gRPC reads the clock after the end of a test file.
    run(commonjs, "node_modules/.bin/jest faked", TMPDIR=str(tmp_path), NODE_NO_WARNINGS="1")


def test_import_and_require_get_the_same_classes(commonjs: Path) -> None:
    (commonjs / "both.mjs").write_text("""
        import assert from "node:assert/strict";
        import { createRequire } from "node:module";
        const imported = await import("kvorum");
        const required = createRequire(import.meta.url)("kvorum");
        for (const name in required) assert.equal(imported[name], required[name], name);
        await assert.rejects(import("kvorum/client.js"), {code: "ERR_PACKAGE_PATH_NOT_EXPORTED"});
    """)
    run(commonjs, "node both.mjs")


def variables_of(node: SecuredNode) -> dict[str, str]:
    return {
        "KVORUM_TARGET": f"localhost:{node.address.rpartition(':')[2]}",
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TOKEN": node.tokens["administrator"],
    }


PROGRAM = """
    import { Kvorum } from "kvorum";
    const kv = await Kvorum.connect();
    await kv.transaction(async (txn) => txn.put("a", (await txn.get("b")) ?? 1));
    console.log(await kv.get("a"), "require" in globalThis);
    await kv.close();
"""


@pytest.mark.parametrize("outside", ["", "--external:@grpc/grpc-js"])
async def test_a_bundle_can_be_an_es_module(
    commonjs: Path, node: SecuredNode, outside: str
) -> None:
    (commonjs / "entry.mjs").write_text(PROGRAM)
    flags = f"--bundle --platform=node --format=esm {outside} --outfile=bundle.mjs"
    await asyncio.to_thread(run, commonjs, f"node_modules/.bin/esbuild entry.mjs {flags}")
    printed = await asyncio.to_thread(run, commonjs, "node bundle.mjs", **variables_of(node))
    assert printed == "1 false\n"


async def test_pnpm_installs_from_git(node: SecuredNode, tmp_path: Path) -> None:
    checkout, project = tmp_path / "kvorum", tmp_path / "project"
    copy_sources(checkout)
    project.mkdir()
    (project / "package.json").write_text("{}")
    (project / "main.mjs").write_text(PROGRAM)
    [(source, command)] = re.findall(r"^    source=(.*)\n    (pnpm add .*)", README, re.M)
    git = "git -c user.name=test -c user.email=test@example.org"
    for words in ("init", "add .", "commit -m first"):
        await asyncio.to_thread(run, checkout, f"{git} {words}")
    commit = (await asyncio.to_thread(run, checkout, "git rev-parse HEAD")).strip()
    source = source.replace("$URL", checkout.as_uri()).replace("$COMMIT", commit)
    command = command.replace("$source", source).replace('"', "")
    install = f"npx --yes {command.replace('pnpm', 'pnpm@12', 1)} --store-dir {tmp_path}/store"
    await asyncio.to_thread(run, project, install)
    printed = await asyncio.to_thread(run, project, "node main.mjs", **variables_of(node))
    assert printed == "1 false\n"


async def test_typescript_compiles_to_commonjs(commonjs: Path, node: SecuredNode) -> None:
    [example] = re.findall(r"```typescript\n(.*?)```", REFERENCE, re.S)
    imports, _, code = example.partition("\n")
    (commonjs / "main.ts").write_text(f"""{imports}
        import {{ Cache, Kvorum, type SessionStore }} from "kvorum";
        (cache: Cache<number>, sessions: SessionStore, kv: Kvorum) => {{
          ["a"].forEach(cache.invalidate, cache);
          ["a"].map(sessions.destroyAll.bind(sessions));
          ["a"].map(kv.delete, kv);
          kv.put("a", 1, {{ ttlMs: 1 }}).then((revision) => revision + 1n);
          // @ts-expect-error: the condition may not hold.
          kv.put("a", 1, {{ ifAbsent: true }}).then((revision) => revision + 1n);
        }};
        Kvorum.connect().then(async (kv) => {{ {code} kv.close(); }});
    """)
    flags = "--strict --module commonjs --target es2022 --types node"
    await asyncio.to_thread(run, commonjs, f"node_modules/.bin/tsc {flags} main.ts")
    printed = await asyncio.to_thread(run, commonjs, "node main.js", **variables_of(node))
    assert printed.splitlines() == re.findall(r"console\.log.*; // (.*)", code)
