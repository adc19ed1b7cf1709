// Checks expressStore against "Session Store Implementation" in the README of express-session.
// No test waits for a session to expire: each one reads the time at which the record will expire.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { createRequire } from "node:module";
import { after, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import express from "express";
import session from "express-session";
import { Expiring, expressStore, Kvorum, SessionStore } from "kvorum";

const HOUR = 3_600_000;
const kv = await Kvorum.connect();
after(() => kv.close());

const loginFields = ["passport.user", "user"];
const store = expressStore(session, kv, { ttlMs: 5 * HOUR, userField: false, loginFields });
const [get, set, touch, destroy] = ["get", "set", "touch", "destroy"].map((name) =>
  promisify(store[name]),
);
const cookieOf = (maxAge) => new session.Cookie({ maxAge });
const keyOf = (id) => Buffer.from(`expiring:sessions:${id}`);

async function hoursLeft(id) {
  const { expireTimeMs } = await kv.get(keyOf(id));
  return Math.round((Number(expireTimeMs) - Date.now()) / HOUR);
}

/** Makes a session look as if it was last written long ago, and last used 9 hours ago. */
async function age(id) {
  const stored = await kv.get(keyOf(id).toString());
  stored.cookie.expires = new Date(Date.now() - HOUR).toISOString();
  await kv.put(keyOf(id).toString(), stored, { ttlMs: HOUR });
}

/** Returns a browser, whose function runs a view and returns the ID of the session. */
async function browserOf(context, options) {
  let [cookie, view] = ["", undefined];
  const app = express();
  app.use(session({ store, secret: "test", saveUninitialized: false, ...options }));
  app.get("/", async (request, response) => {
    await view(request.session, request);
    if (!response.headersSent) response.json(request.sessionID);
  });
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => server.close());
  return async (given = () => {}) => {
    view = given;
    const headers = { cookie, connection: "close" };
    const response = await fetch(`http://127.0.0.1:${server.address().port}`, { headers });
    cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    assert.equal(response.status, 200, await response.clone().text());
    return response.json();
  };
}

const call = (object, method) => promisify(object[method]).call(object);

test("the store is an EventEmitter, and refuses mistakes", () => {
  assert.ok(store instanceof EventEmitter && store instanceof session.Store);
  assert.throws(() => expressStore(kv), /express-session first/);
  assert.throws(() => expressStore(session, kv, { ttl: 60 }), /unknown option "ttl"/);
});

for (const id of ["plain", "a:b%c/ü", "x".repeat(10_000)]) {
  test(`set is an upsert, and touch restores nothing: ${id.slice(0, 9)}`, async () => {
    const cookie = cookieOf(HOUR);
    assert.equal(await get(id), undefined);
    await set(id, { cookie, old: true });
    await set(id, { cookie, at: new Date(0), large: 1e300 });
    await touch(id, { cookie: cookieOf(2 * HOUR), ignored: true });
    const { cookie: stored, ...fields } = await get(id);
    assert.deepEqual(fields, { at: "1970-01-01T00:00:00.000Z", large: 1e300 });
    assert.equal(Math.round(stored.originalMaxAge / HOUR), 2);
    await destroy(id);
    await destroy(id);
    await touch(id, { cookie });
    assert.equal(await get(id), undefined);
  });
}

test("requests that only read their session share the stream", async (context) => {
  const cookie = cookieOf(HOUR);
  await set("busy", { cookie, user: "ann" });
  const { Client } = createRequire(import.meta.resolve("kvorum"))("@grpc/grpc-js");
  const { mock } = context.mock.method(Client.prototype, "makeUnaryRequest");
  for (let i = 0; i < 200; i++) await touch("busy", await get("busy"));
  // The first call after a pause has its own RPC, and a busy machine causes pauses.
  assert.ok(mock.callCount() < 100, `${mock.callCount()} RPCs`);
});

for (const [name, changes, most] of [["only save", false, 1], ["change one field", true, 3]]) {
  test(`concurrent requests that ${name} need few calls`, async (context) => {
    await set("page", { cookie: cookieOf(2 * HOUR), user: "ann", last: -1 });
    const loaded = await Promise.all(Array.from({ length: 40 }, () => get("page")));
    await kv.touch(keyOf("page").toString(), HOUR);
    const spies = ["get", "txn"].map((method) => context.mock.method(kv, method).mock);
    loaded.forEach((data, i) => {
      data.cookie.expires = new Date(Date.now() + 2 * HOUR + i);
      if (changes) data.last = i;
    });
    await Promise.all(loaded.map((data) => set("page", data)));
    const calls = spies[0].callCount() + spies[1].callCount();
    assert.ok(calls <= most * loaded.length, `${calls} calls`);
    assert.equal((await get("page")).last >= 0, changes);
    assert.equal(await hoursLeft("page"), 2);
  });
}

test("a touch that overlaps a logout does not restore the session", async () => {
  for (let i = 0; i < 60; i++) {
    await set("ending", { cookie: cookieOf(HOUR), user: "ann" });
    // With another maxAge, the touch also writes the session.
    const touching = touch("ending", { cookie: cookieOf(2 * HOUR) });
    for (let turns = i % 6; turns; turns--) await setImmediate();
    await Promise.all([touching, destroy("ending")]);
    assert.equal(await get("ending"), undefined);
  }
});

test("errors reach the callback", async () => {
  await assert.rejects(set("big", { cookie: cookieOf(HOUR), number: 1n }), TypeError);
  await kv.put(keyOf("damaged").toString(), "{", { type: "text" });
  await assert.rejects(get("damaged"), SyntaxError);
});

test("sessions are shared with workers that store them in an Expiring", async () => {
  const expiring = new Expiring(kv, "sessions", { ttlMs: HOUR });
  await expiring.put("old", JSON.parse(JSON.stringify({ cookie: cookieOf(HOUR), user: "ann" })));
  assert.equal((await get("old")).user, "ann");
  await set("new", { cookie: cookieOf(HOUR), user: "bob" });
  assert.equal((await expiring.get("new")).user, "bob");
});

const logins = new SessionStore(kv, { ttlMs: HOUR });
const stores = { plain: store, userField: expressStore(session, kv, { userField: "passport.user" }) };
const LOGIN = { passport: { user: "olga" }, token: "a" };
const assign = (fields) => (data) => void Object.assign(data, structuredClone(fields));
// What another request does, what the slow one does after that, and the resulting session.
const OVERLAPS = {
  "destroy": [(data) => call(data, "destroy"), assign({ a: 1 }), {}],
  "regenerate": [(data) => call(data, "regenerate"), assign({ a: 1 }), {}],
  "removal": [(data) => void delete data.passport, assign({ token: "b" }), { token: "a" }],
  "inner removal": [assign({ passport: {} }), assign({ a: 1 }), { ...LOGIN, passport: {} }],
  "a removed token": [(data) => void delete data.token, assign({ token: "b" }), { passport: LOGIN.passport }],
  "two removals": [assign({ token: null }), assign({ passport: {} }), { passport: {}, token: null }],
  "additions": [assign({ a: 1 }), assign({ b: 2 }), { ...LOGIN, a: 1, b: 2 }],
  "one field": [assign({ token: "b" }), assign({ token: "c" }), { ...LOGIN, token: "c" }],
  "another user": [assign({ passport: { user: "bob" } }), assign({ a: 1 }), { ...LOGIN, passport: { user: "bob" } }],
  "a change of its own": [assign({ a: 1 }), assign({ token: "c" }), { ...LOGIN, a: 1, token: "c" }],
  "a change, without its own": [assign({ token: "b" }), () => {}, { ...LOGIN, token: "b" }],
  "a removal, with two changes": [assign({ passport: {} }), assign({ token: null, a: 1 }), { ...LOGIN, passport: {} }],
};

for (const [kind, store] of Object.entries(stores)) {
  for (const [name, [other, slow, expected]] of Object.entries(OVERLAPS)) {
    test(`${kind}: a slow request that saves twice, beside ${name}`, async (context) => {
      const visit = await browserOf(context, { store, resave: true });
      const id = await visit(assign(LOGIN));
      await visit(async (data) => {
        await visit(other);
        slow(data);
        await call(data, "save");
      });
      const { cookie, ...fields } = (await promisify(store.get)(id)) ?? {};
      assert.deepEqual(fields, expected);
      const isListed = kind === "userField" && !!expected.passport?.user;
      assert.equal(await logins.destroyAll(expected.passport?.user ?? "olga"), isListed ? 1 : 0);
    });
  }
}

// `save` returns no promise, so many programs go on before it has ended.
const SEQUENCES = {
  "takes back a login": [{}, assign(LOGIN), (data) => void delete data.passport, { token: "a" }],
  "replaces a token": [LOGIN, assign({ token: null }), assign({ token: "b" }), { ...LOGIN, token: "b" }],
  "restores a token": [LOGIN, assign({ token: "b" }), assign({ token: "a" }), LOGIN],
};

for (const [kind, store] of Object.entries(stores)) {
  for (const [name, [before, first, second, expected]] of Object.entries(SEQUENCES)) {
    test(`${kind}: a request ${name} without waiting for its own save`, async (context) => {
      const visit = await browserOf(context, { store, resave: false });
      const id = await visit(assign({ token: "a", ...before }));
      await visit((data) => {
        first(data);
        data.save();
        second(data);
        if (kind === "plain") data.save(); // express-session then only touches the session.
      });
      const { cookie, ...fields } = await promisify(store.get)(id);
      await promisify(store.destroy)(id);
      assert.deepEqual(fields, expected);
    });
  }

  test(`${kind}: two saves of a new session do not undo its end`, async () => {
    const data = new session.Session({ sessionID: "brief" }, { cookie: cookieOf(HOUR), ...LOGIN });
    const [set, destroy] = [store.set, store.destroy].map(promisify);
    await Promise.all([set("brief", data), set("brief", data), destroy("brief")]);
    assert.equal(await get("brief"), undefined);
  });
}

for (const [kind, store] of Object.entries(stores)) {
  for (const hours of [720, 1]) {
    test(`${kind}: a slow request that only reads keeps a new maxAge of ${hours} h`, async (context) => {
      const visit = await browserOf(context, { store, resave: false, cookie: { maxAge: 10 * HOUR } });
      const id = await visit(assign(LOGIN));
      await visit(() => visit((data) => void (data.cookie.maxAge = hours * HOUR)));
      const left = [await hoursLeft(id), await hoursLeft(await visit())];
      await promisify(store.destroy)(id);
      assert.deepEqual(left, [hours, hours]);
    });
  }
}

test("destroyAll ends a login from before userField, and one with a slow request", async (context) => {
  const { userField: store } = stores;
  await set("earlier", { cookie: cookieOf(HOUR), ...LOGIN });
  await promisify(store.touch)("earlier", { cookie: cookieOf(HOUR) });
  const visit = await browserOf(context, { store, resave: false });
  await visit(assign(LOGIN));
  await visit(async (data) => {
    assert.equal(await logins.destroyAll("olga"), 2);
    data.a = 1;
  });
  await visit((data) => assert.equal(data.passport, undefined));
  assert.equal(await promisify(store.get)("earlier"), undefined);
});

test("a regenerate does not undo destroyAll", async (context) => {
  const visit = await browserOf(context, { store: stores.userField, resave: false });
  await visit(assign({ passport: { user: { id: "olga" } } }));
  await visit(async (data, request) => {
    assert.equal(await logins.destroyAll("olga"), 1);
    await call(data, "regenerate");
    request.session.passport = data.passport;
  });
  await visit((data) => assert.equal(data.passport, undefined));
});

test("a store without userField refuses the first request that stores something", async (context) => {
  const store = expressStore(session, kv, { name: "unnamed" });
  const { mock } = context.mock.method(process, "emitWarning", () => {});
  const visit = await browserOf(context, { store, resave: false, saveUninitialized: true });
  const id = await visit();
  await assert.rejects(visit(assign({ userId: 1 })), /userField: "userId".*userField: false/);
  await visit(async (data) => {
    await assert.rejects(call(Object.assign(data, { userId: 1 }), "save"), /userField/);
    delete data.userId;
  });
  assert.deepEqual(Object.keys(await promisify(store.get)(id)), ["cookie"]);
  assert.equal(mock.callCount(), 1);
});

test("a program that stores the user of Passport itself must name the field", async (context) => {
  context.mock.method(process, "emitWarning", () => {});
  const visit = await browserOf(context, { store: expressStore(session, kv), resave: false });
  const behindPassport = (user, fields) => (data, request) => {
    Object.assign(request, { logIn() {}, user });
    Object.assign(data, fields);
  };
  await visit(behindPassport(undefined, { username: "as typed into the form" }));
  await assert.rejects(visit(behindPassport({ id: 1 }, { userId: 1 })), /userField: "userId"/);
  await visit((data) => assert.equal(data.userId, undefined));
  await visit(behindPassport({ id: 1 }, { userId: 1, passport: { user: 1 } }));
});

test("an object without an ID is refused as a user", async () => {
  const data = { cookie: cookieOf(HOUR), passport: { user: { email: "olga@example.org" } } };
  await assert.rejects(promisify(stores.userField.set)("a", data), /"passport.user.email"/);
});

test("a login whose user has no ID gets the status 500", async (context) => {
  context.mock.method(process, "emitWarning", () => {});
  const store = expressStore(session, kv, { userField: "user" });
  const visit = await browserOf(context, { store, resave: false });
  const logIn = assign({ user: { name: "olga" } });
  await assert.rejects(visit(logIn), /"user.email"/);
  await visit(assign({ cart: 1 }));
  await assert.rejects(visit(logIn), /"user.email"/);
  // The ObjectId of MongoDB becomes text only when it is stored.
  await visit((data) => (data.user = { toJSON: () => "olga" }));
  await visit((data) => assert.deepEqual([data.user, data.cart], ["olga", 1]));
});

test("a response is final while the store saves its session", async (context) => {
  const app = express().use(session({ store, secret: "test", resave: false, saveUninitialized: true }));
  app.get("/", (request, response, next) => {
    response.json(request.sessionID);
    assert.ok(response.headersSent);
    response.status(500);
    next(); // Express would answer 404 if the response did not count as sent.
  });
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => server.close());
  const url = `http://127.0.0.1:${server.address().port}`;
  const first = await fetch(url, { headers: { connection: "close" } });
  const id = await first.json();
  const cookie = first.headers.get("set-cookie").split(";")[0];
  const second = await fetch(url, { headers: { cookie, connection: "close" } });
  assert.deepEqual([second.status, await second.json()], [200, id]);
});

for (const invalid of [{ statusCode: undefined }, { statusMessage: "two\nlines" }]) {
  test(`an invalid ${Object.keys(invalid)} fails only its own request`, async (context) => {
    const visit = await browserOf(context, { resave: false });
    await visit((data) => (data.a = 1));
    await assert.rejects(visit((_, { res }) => Object.assign(res, invalid).end()));
    await visit((data) => assert.equal(data.a, 1));
  });
}

for (const resave of [true, false]) {
  test(`resave ${resave}: a save after the end of the response is stored`, async (context) => {
    const visit = await browserOf(context, { resave });
    const id = await visit(assign({ a: 1 }));
    let saving;
    await visit((data, request) => {
      request.res.json(id);
      saving = call(Object.assign(data, { b: 2 }), "save");
    });
    await saving;
    assert.equal((await get(id)).b, 2);
  });
}

const LOGOUTS = {
  "writes its head": async (data, response) => {
    await call(data, "regenerate");
    response.writeHead(200).end("null");
  },
  "does not wait": (data) => void data.destroy(),
  "answers first": (data, response) => void (response.json(null), data.destroy()),
};

for (const [name, logOut] of Object.entries(LOGOUTS)) {
  test(`a logout that ${name} applies beside a changed profile`, async (context) => {
    const visit = await browserOf(context, { resave: false });
    const id = await visit(assign({ user: { id: 1 } }));
    await visit(async (data, request) => {
      await visit(assign({ user: { id: 1, name: "Ann" } }));
      await logOut(data, request.res);
    });
    assert.equal(await get(id), undefined);
  });
}

for (const resave of [true, false]) {
  test(`resave ${resave}: a request loads and saves with one call each`, async (context) => {
    const visit = await browserOf(context, { resave, rolling: true, cookie: { maxAge: HOUR } });
    await visit(assign(LOGIN));
    const spies = ["get", "txn"].map((method) => context.mock.method(kv, method).mock);
    await visit();
    await visit(assign({ a: 1 }));
    assert.deepEqual(spies.map((spy) => spy.callCount()), [2, 2]);
    // A touch with a check for equality would have the priority of a lock's renewal.
    assert.ok(spies[1].calls[0].arguments[0].checks.every((check) => check.comparison));
  });
}

const VIEWS = {
  "reads": () => {},
  "changes": (data) => void (data.language = "it"),
  "saves": (data) => call(data, "save"),
  "changes and saves": (data) => call(Object.assign(data, { language: "it" }), "save"),
  "touches": (data) => data.touch(),
  "reloads": (data) => call(data, "reload"),
};

for (const rolling of [true, false]) {
  for (const resave of [true, false]) {
    const [options, name] = [{ rolling, resave }, `rolling ${rolling}, resave ${resave}`];

    for (const [action, view] of Object.entries(VIEWS)) {
      test(`${name}: a view that ${action} gives the session its whole time`, async (context) => {
        const visit = await browserOf(context, { ...options, cookie: { maxAge: 10 * HOUR } });
        const id = await visit((data) => void (data.user = "ann"));
        await age(id);
        await visit(async (data) => {
          assert.equal(Math.round(data.cookie.maxAge / HOUR), 1);
          await view(data);
          if (action.includes("saves")) assert.equal(await hoursLeft(id), 10);
        });
        assert.equal(await hoursLeft(id), 10);
        assert.equal(await visit((data) => assert.equal(data.user, "ann")), id);
      });
    }

    test(`${name}: remember me, a new ID, and a logout`, async (context) => {
      const visit = await browserOf(context, options);
      const id = await visit((data) => void (data.user = "ann"));
      assert.equal(await hoursLeft(id), 5); // The cookie has no maxAge.
      await visit((data) => void (data.cookie.maxAge = 720 * HOUR));
      await visit();
      assert.equal(await hoursLeft(id), 720);
      const next = await visit(async (data, request) => {
        await call(data, "regenerate");
        request.session.user = "bob";
      });
      assert.deepEqual([await get(id), (await get(next)).user], [undefined, "bob"]);
      await visit((data) => call(data, "destroy"));
      assert.equal(await get(next), undefined);
    });
  }
}
