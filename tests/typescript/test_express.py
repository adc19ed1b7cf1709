"""The store for express-session, and the application and the stores in the manual."""

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import kvorum
from tests.support.client.outages import unreachable_target
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.sources import ROOT
from tests.support.typescript import both
from tests.support.typescript_calls import COUNTING
from tests.support.typescript_manual import SHOP
from tests.support.web.browser import chromium
from tests.support.web.consoles import console_of
from tests.support.web.overlapping import (
    ANN,
    Answer,
    Fields,
    Steps,
    check_double_click_of_visitor,
    check_lost_responses,
    check_model,
    check_old_id_of_visitor,
    check_repeated_logins,
    check_slow_new_id_of_visitor,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def run(site: Path, command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"SESSION_SECRET": "test"} | variables
    ended = await asyncio.to_thread(
        subprocess.run, command.split(), cwd=site, env=env, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended


async def test_the_contract_of_express_session(node: SecuredNode, site: Path) -> None:
    shutil.copy(ROOT / "tests/typescript/express-contract.js", site)
    await run(
        site,
        "node express-contract.js",
        KVORUM_TARGET=f"localhost:{node.address.rpartition(':')[2]}",
        KVORUM_TLS_CA=str(node.certificates.tls().ca),
        KVORUM_TOKEN=node.tokens["administrator"],
    )


class ExpressSite:
    renews_by_copy = True
    repeats_cookie = False

    def __init__(self, process: Any) -> None:
        self._process = process

    async def begin(self, cookie: str, steps: Steps) -> Any:
        number, seen = await self._ask(cookie=cookie, steps=steps)

        async def finish() -> Answer:
            return Answer(*await self._ask(finish=number))

        return seen, finish

    async def _ask(self, **question: object) -> Any:
        self._process.stdin.write(json.dumps(question).encode() + b"\n")
        return json.loads(await self._process.stdout.readline())


@asynccontextmanager
async def express_site(node: SecuredNode, site: Path, name: str) -> AsyncIterator[ExpressSite]:
    shutil.copy(ROOT / "tests/typescript/express-overlaps.js", site)
    variables = os.environ | {
        "KVORUM_TARGET": f"localhost:{node.address.rpartition(':')[2]}",
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TOKEN": node.tokens["administrator"],
        "STORE_NAME": name,
    }
    process = await asyncio.create_subprocess_exec(
        *("node", "express-overlaps.js"),
        cwd=site,
        env=variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        yield ExpressSite(process)
    finally:
        process.kill()
        await process.wait()


@pytest.mark.parametrize("user", [None, ANN], ids=["visitor", "user"])
async def test_overlapping_requests(node: SecuredNode, site: Path, user: Fields | None) -> None:
    async with express_site(node, site, "sessions") as express:
        await check_model(express, user)
        await check_lost_responses(express, user)


async def test_repeated_logins(node: SecuredNode, site: Path) -> None:
    async with express_site(node, site, "sessions") as express:
        await check_repeated_logins(express)


async def test_new_ids_of_a_visitor(node: SecuredNode, site: Path) -> None:
    async with express_site(node, site, "sessions") as express:
        await check_double_click_of_visitor(express)
        await check_slow_new_id_of_visitor(express)
        await check_old_id_of_visitor(express)


async def test_the_console_does_not_undo_a_logout(node: SecuredNode, site: Path) -> None:
    """The name of the store does not say that it has sessions."""
    async with (
        express_site(node, site, "logins") as express,
        node.store("administrator") as kv,
        console_of(kv) as console,
        chromium() as browser,
    ):
        page = await browser.new_page(base_url=console.origin)
        await page.goto(f"/changes?token={console.secret.token}")
        _, log_in = await express.begin("", [("set", "user", "ann-the-user")])
        _, [cookie] = await log_in()
        _, log_out = await express.begin(cookie.partition(";")[0], [("end",)])
        await log_out()
        deleted = page.get_by_role("row", name="delete").get_by_role("link", name="expiring:")
        await deleted.wait_for()
        assert "ann-the-user" not in await page.content()
        await deleted.click()
        await page.get_by_role("link", name="Show the contents").click()
        await page.get_by_text("ann-the-user").wait_for()
        assert await page.get_by_role("button", name="Restore").count() == 0


async def test_the_shared_vectors(site: Path) -> None:
    shutil.copy(ROOT / "tests/integrations/session_merges.json", site)
    (site / "vectors.js").write_text("""
        import assert from "node:assert/strict";
        import vectors from "./session_merges.json" with { type: "json" };
        const path = "integrations/express-session/session-merge.js";
        const module = new URL(path, import.meta.resolve("kvorum"));
        const { LoginFields } = await import(module);
        for (const { name, login_fields, user_field, seen, own, stored, result } of vectors) {
          const logins = new LoginFields(login_fields, user_field);
          assert.deepEqual(logins.merge(seen, own, stored ?? undefined) ?? null, result, name);
        }
    """)
    await run(site, "node vectors.js")


async def test_a_touch_is_one_rpc_with_partitions(example: Path, node: SecuredNode) -> None:
    async with both(example, node, partitions=2) as (_, ts):
        await ts(COUNTING)
        outcome = await ts("""(async () => {
            const { expressStore } = await import("../index.js");
            const { promisify } = await import("node:util");
            const store = expressStore({Store: class {}}, kv);
            const session = (originalMaxAge) => ({cookie: {originalMaxAge}});
            await promisify(store.set)("id", session(60_000));
            await promisify(store.touch)("id", session(90_000));
            attempts.length = 0;
            await promisify(store.touch)("id", session(90_000));
            return [attempts.length, await promisify(store.get)("id")];
        })()""")
    assert outcome == [1, {"cookie": {"originalMaxAge": 90_000}}]


async def test_the_stores_for_other_libraries(node: SecuredNode, site: Path) -> None:
    shutil.copy(ROOT / "examples/typescript/keyv-store.mjs", site)
    shutil.copy(ROOT / "tests/typescript/recipes.js", site)
    ended = await run(
        site,
        "node recipes.js",
        KVORUM_TARGET=f"localhost:{node.address.rpartition(':')[2]}",
        KVORUM_TLS_CA=str(node.certificates.tls().ca),
        KVORUM_TOKEN=node.tokens["administrator"],
    )
    assert "Warning" not in ended.stderr


async def test_the_types_of_express_session_accept_the_store(site: Path) -> None:
    (site / "typed.ts").write_text("""
        import session from "express-session";
        import { expressStore, Kvorum } from "kvorum";
        session({ store: expressStore(session, Kvorum.open(), { ttlMs: 1000 }), secret: "test" });
    """)
    tsc = "../checkout/client/typescript/node_modules/.bin/tsc"
    await run(site, f"{tsc} --strict --noEmit --module nodenext --types node typed.ts")


PASSPORT = """
import { randomBytes } from "node:crypto";
import passport from "passport";
passport.serializeUser((user, done) => done(null, user));
passport.deserializeUser((user, done) => done(null, user));
app.get("/", (request, response) => response.json(request.session.user ?? null));
app.use(passport.session());
app.post("/remember", (request, response) => request.login("ann", (error) => {
  request.session.cookie.maxAge = 30 * 86_400_000;
  response.json(error?.reason ?? null);
}));
app.post("/days", async (request, response) => {
  const record = await kv.get(Buffer.from(`expiring:sessions:${request.sessionID}`));
  response.json(Math.round(Number(record.expireTimeMs - record.updateTimeMs) / 86_400_000));
});
app.post("/fill", async (request, response) => {
  await kv.put("ballast", randomBytes(110_000).toString("base64"));
  response.json(null);
});
app.post("/user", (request, response) => response.json(request.user ?? null));
app.post("/leave", (request, response) => {
  const key = `expiring:sessions:${request.sessionID}`;
  request.logout(async (error) => response.json(error?.reason ?? await kv.get(key) ?? null));
});
"""
BROWSER = """
const server = app.listen(0, "127.0.0.1", async () => {
  let cookie = "";
  const answers = [];
  for (const path of process.argv.slice(2)) {
    const headers = { cookie, connection: "close" };
    const request = { method: path === "/" ? "GET" : "POST", headers };
    const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, request);
    cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    answers.push([response.status, await response.text()]);
  }
  console.log(JSON.stringify(answers));
  server.close();
  kv.close();
});
"""


async def test_the_express_application(node: SecuredNode, site: Path) -> None:
    (site / "site.js").write_text(SHOP + PASSPORT + BROWSER)
    ended = await run(
        site,
        "node site.js / /login / /logout /",
        KVORUM_TARGET=f"localhost:{node.address.rpartition(':')[2]}",
        KVORUM_TLS_CA=str(node.certificates.tls().ca),
        KVORUM_TOKEN=node.tokens["administrator"],
    )
    assert json.loads(ended.stdout) == [[200, text] for text in ("null", "", '"ann"', "", "null")]
    assert ended.stderr == ""

    tls, token = node.certificates.tls(), node.tokens["administrator"]
    async with kvorum.open(node.address, tls=tls, token=token, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("shop", quota=100_000)
    ended = await run(
        site,
        "node site.js /remember /days /days /fill /user /leave /user /remember",
        KVORUM_TARGET=f"kvorum://localhost:{node.address.rpartition(':')[2]}/shop",
        KVORUM_TLS_CA=str(tls.ca),
        KVORUM_TOKEN=token,
    )
    answers = [json.loads(text) for _, text in json.loads(ended.stdout)]
    assert answers == [None, 30, 30, None, "ann", None, None, "QUOTA_EXCEEDED"]

    with unreachable_target() as target:
        ended = await run(site, "node site.js / /login /login /", KVORUM_TARGET=target)
    assert [status for status, _ in json.loads(ended.stdout)] == [200, 503, 503, 503]
    errors = [line for line in ended.stderr.splitlines() if "ECONNREFUSED" in line]
    assert [line for line in errors if "earlier call" not in line] == [errors[0]]


RETURNING = """
const server = app.listen(0, "127.0.0.1", async () => {
  const headers = { "last-event-id": "999999", connection: "close" };
  const response = await fetch(`http://127.0.0.1:${server.address().port}/sales`, { headers });
  for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
    process.stdout.write(text);
    if (text.includes("data:")) stopping.abort();
  }
  server.close();
  kv.close();
});
"""


async def test_an_unknown_id_of_a_browser_is_removed(node: SecuredNode, site: Path) -> None:
    """With the same ID, each reconnection would fail in the same way."""
    (site / "returning.js").write_text(SHOP + RETURNING)
    ended = await run(
        site,
        "node returning.js",
        KVORUM_TARGET=f"localhost:{node.address.rpartition(':')[2]}",
        KVORUM_TLS_CA=str(node.certificates.tls().ca),
        KVORUM_TOKEN=node.tokens["administrator"],
    )
    assert ended.stdout == ":\n\nevent: reset\nid:\ndata: null\n\n"
