// Evaluates an expression for each line of its input, so that a test in Python can use the example.
import { readdirSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Kvorum } from "../calls/client.js";

const { opening = "connect", ...options } = JSON.parse(process.argv[2]);
for (const name in options.tls) options.tls[name] = readFileSync(options.tls[name]);
const open = Kvorum[opening as "connect" | "open"];
const kv = await open({ serverName: options.tls && "localhost", ...options });
const warnings: string[] = [];
process.on("warning", ({ name, message }) => name === "Warning" && warnings.push(message));
Object.assign(globalThis, { kv, warnings });
for (const file of readdirSync(new URL("../patterns", import.meta.url), { recursive: true })) {
  if (`${file}`.endsWith(".js")) Object.assign(globalThis, await import(`../patterns/${file}`));
}

for await (const line of createInterface({ input: process.stdin })) {
  const [id, code, variables] = JSON.parse(line);
  const answer = (value: unknown, error?: string) =>
    console.log(JSON.stringify([id, value, error], (_, v) => (typeof v === "bigint" ? `${v}` : v)));
  eval(`async ({ ${Object.keys(variables)} }) => (${code})`)(variables).then(answer, (error: any) =>
    answer(null, `${error.reason}, mayBeApplied: ${error.mayBeApplied}, ${error.stack}`),
  );
}
kv.close();
