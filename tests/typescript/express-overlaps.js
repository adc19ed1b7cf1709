// The site of tests/support/web/overlapping.py in Express. Each line of the input begins a request or
// lets one finish, and is answered by a line of the output.
import { once } from "node:events";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import express from "express";
import session from "express-session";
import { expressStore, Kvorum } from "kvorum";

const kv = await Kvorum.connect({ timeoutMs: 60_000 });
const name = process.env.STORE_NAME;
const store = expressStore(session, kv, { name, userField: "user", loginFields: ["verified"] });
const options = { resave: false, saveUninitialized: false, rolling: true };
const app = express().use(session({ store, secret: "test", cookie: { maxAge: 1e6 }, ...options }));
const fieldsOf = ({ cookie: _, ...fields }) => fields;
const requests = [];

async function carryOut(request, [step, name, value]) {
  const data = request.session;
  if (step === "set") data[name] = value;
  else if (step === "pop") delete data[name];
  else if (step === "append") data[name] = [...(data[name] ?? []), value];
  else if (step === "grant") data[name] = data.user?.id ?? data.user;
  else if (step === "member") data.user?.id && (data.user[name] = value ?? undefined);
  else await promisify(step === "end" ? data.destroy : data.regenerate).call(data);
  if (step === "renew") Object.assign(request.session, fieldsOf(data));
}

app.get("/:number", async (request, response) => {
  const { steps, loaded, mayEnd } = requests[request.params.number];
  const seen = structuredClone(fieldsOf(request.session));
  for (const step of steps.some(([name]) => name === "pause") ? steps : [["pause"], ...steps]) {
    if (step[0] === "pause") await (loaded.resolve(seen), mayEnd.promise);
    else await carryOut(request, step);
  }
  response.json(null);
});
const server = app.listen(0, "127.0.0.1");
await once(server, "listening");

for await (const line of createInterface({ input: process.stdin })) {
  const { cookie, steps, finish } = JSON.parse(line);
  if (steps) {
    const request = { steps, loaded: Promise.withResolvers(), mayEnd: Promise.withResolvers() };
    const number = requests.push(request) - 1;
    const url = `http://127.0.0.1:${server.address().port}/${number}`;
    request.response = fetch(url, { headers: { cookie } });
    console.log(JSON.stringify([number, await request.loaded.promise]));
  } else {
    requests[finish].mayEnd.resolve();
    const response = await requests[finish].response;
    await response.text();
    console.log(JSON.stringify([response.status, response.headers.getSetCookie()]));
  }
}
server.close();
server.closeAllConnections();
await kv.close();
