// The options of `Kvorum.connect`, and the environment variables that it shares with Python.
import { readFileSync } from "node:fs";
import { boolean, expecting, type OptionsOf, options, text, timeout } from "../base/arguments.js";

/** Programs pass `condition && value`, or a variable of the environment that is empty. */
const unlessEmpty =
  <T>(check: (value: T) => unknown) =>
  (value: T) =>
    value && check(value);
const pem = unlessEmpty(expecting<Buffer>("the contents of a file as a Buffer", Buffer.isBuffer));

const TLS = options({
  /** Without it, the nodes need certificates of a public CA. */
  ca: pem,
  cert: pem,
  key: pem,
  /** The peer port of the nodes, which a client with a certificate uses instead of the given ports. */
  port: unlessEmpty(expecting<number>("a port", (port) => /^\d+$/.test(String(port)))),
});

const OPTIONS = options({
  /** Such as "kvorum://h1:7100,h2:7100/shop". The default is the variable KVORUM_TARGET. */
  target: unlessEmpty(text),
  /** The `host:port` of each node, or of a service in front of them. */
  addresses: unlessEmpty(
    expecting<string[]>("an array of text", (all) => Array.isArray(all) && all.every(text)),
  ),
  namespace: unlessEmpty(text),
  /** The contents of PEM files. */
  tls: unlessEmpty((tls: OptionsOf<typeof TLS>) => (tls as unknown) === true || TLS(tls)),
  /** A name in the certificates of all nodes. Set it if they do not contain the hosts. */
  serverName: unlessEmpty(text),
  token: unlessEmpty(text),
  /** The path of a file with the token. Each call reads it, so the token can be rotated. */
  tokenFile: unlessEmpty(expecting<string>("a path", (v) => typeof v === "string" || v.href)),
  /** The time for a call with all its retries. The default is 30 seconds. */
  timeoutMs: timeout,
  /** After a call has timed out, further calls fail at once until the cluster answers again. */
  circuitBreaker: boolean,
});
export type Options = OptionsOf<typeof OPTIONS>;
export type ConnectionOptions = Options & {
  addresses: string[];
  /** Reads `tls` again, if it comes from files. */
  readTls?: () => Options["tls"];
};

const DEFAULT_PORT = 7100;
const ADDRESS = /^(\w[\w.-]*|\[[^\]]+\])(:\d+)?$/;

/** Completes the options from the target and the environment, unless they have `addresses`. */
export function complete(given?: Options, env = process.env): ConnectionOptions {
  const options = OPTIONS(given);
  if (options.addresses) {
    if (options.target) throw new TypeError("give either a target or addresses");
    return { ...options, addresses: options.addresses };
  }
  const { addresses, namespace } = parseTarget(options.target ?? env.KVORUM_TARGET);
  if (namespace && options.namespace && namespace !== options.namespace) {
    throw new Error(`the target names the namespace "${namespace}", not "${options.namespace}"`);
  }
  const variables = { ...env };
  const hasToken = options.token || options.tokenFile;
  return {
    ...options,
    ...(hasToken ? {} : { token: env.KVORUM_TOKEN, tokenFile: env.KVORUM_TOKEN_FILE }),
    addresses,
    namespace: namespace || options.namespace,
    tls: options.tls ?? tlsOf(env),
    readTls: options.tls ? undefined : () => tlsOf(variables),
    serverName: options.serverName ?? env.KVORUM_TLS_SERVER_NAME,
  };
}

function parseTarget(target?: string) {
  if (!target) throw new TypeError("give a target, or set KVORUM_TARGET");
  const [hosts, namespace, ...rest] = target.trim().replace("kvorum://", "").split("/");
  const addresses = hosts.split(",").map((address) => {
    const [, host, port] = ADDRESS.exec(address.trim()) ?? [];
    // Without the scheme and a port, Python would open a data directory with this name.
    if (!host || rest.length || !(port || target.startsWith("kvorum://"))) {
      throw new TypeError('the target must have the form "kvorum://host:port,host:port/namespace"');
    }
    return host + (port ?? `:${DEFAULT_PORT}`);
  });
  return { addresses, namespace };
}

function tlsOf(env: NodeJS.ProcessEnv): Options["tls"] {
  const mode = env.KVORUM_TLS?.trim().toLowerCase() ?? "";
  if (["0", "false", "no", "off", "optional"].includes(mode)) return undefined;
  if (!["", "1", "true", "yes", "on", "required"].includes(mode)) {
    throw new Error(`KVORUM_TLS is "${mode}": use on or off`);
  }
  const paths = [env.KVORUM_TLS_CA, env.KVORUM_TLS_CERT, env.KVORUM_TLS_KEY];
  const [ca, cert, key] = paths.map((path) => (path ? readFileSync(path) : undefined));
  // As in Python, other values are ignored: for a Service "kvorum-peer", Kubernetes sets a URL.
  const port = cert && /^\d+$/.test(env.KVORUM_PEER_PORT ?? "") ? Number(env.KVORUM_PEER_PORT) : 0;
  return mode || paths.some(Boolean) ? { ca, cert, key, ...(port ? { port } : {}) } : undefined;
}
