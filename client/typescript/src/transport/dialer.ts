// Creates gRPC clients with the TLS settings and the token of a connection, and tests addresses.
import { X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import { connect, isIP, type Socket } from "node:net";
import { checkServerIdentity, connect as connectWithTls, createSecureContext } from "node:tls";
import { type ChannelCredentials, Client, credentials, Metadata } from "@grpc/grpc-js";
import { Sockets } from "./abortable.js";
import type { ConnectionOptions } from "./options.js";
import { clearTimeout, performance, setTimeout } from "../base/timers.js";

const CHANNEL_OPTIONS = {
  // grpc-js has no health checks, so round_robin would keep using a node that is cut off.
  "grpc.service_config": '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}',
  // Otherwise, a new channel would share the connection of the channel that it replaces.
  "grpc.use_local_subchannel_pool": 1,
  // As in Python: https_proxy is meant for the internet, not for the nodes.
  "grpc.enable_http_proxy": 0,
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 3_000,
  "grpc.max_reconnect_backoff_ms": 1_000,
  "grpc.dns_min_time_between_resolutions_ms": 1_000,
  "grpc.max_receive_message_length": 40 << 20,
};
const TEST_MS = 1_000;
/** The time after which the sockets of a closed client are destroyed, without and with calls. */
const GOODBYE_MS = 200;
const DRAINING_MS = 6_500; // longer than an attempt
const HTTP2_PREFACE = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HOST_AND_PORT = /^(?:\[([^\]]+)\]|([^:/]+)):(\d+)$/;

export class Dialer {
  /** The sockets of the tests that are in progress. */
  private readonly sockets = new Set<Socket>();
  private readonly clients = new Map<Client, Sockets>();
  private tls: ConnectionOptions["tls"];
  private advice = "";
  private nextTlsTestAt = 0;

  constructor(private readonly options: ConnectionOptions) {
    if ((options.token || options.tokenFile) && !options.tls) {
      throw new Error("a token needs TLS, because others could read it");
    }
    this.tls = options.tls;
  }

  /** Returns the present token, which is empty if there is none. */
  readToken(): string {
    const { token, tokenFile } = this.options;
    return (token || (tokenFile ? readFileSync(tokenFile, "utf8") : "")).trim();
  }

  /** The client connects at its first call. */
  dial(address: string): Client {
    const [tls, { serverName }] = [this.presentTls(), this.options];
    if (!tls) return this.create(address, credentials.createInsecure());
    const target = this.withPeerPort(address);
    const host = endpointOf(target)?.host ?? "";
    // grpc-js sends the host as the name of the server, and Node.js refuses an IP address there.
    // Any other name will do, because the certificate is still checked for the address.
    const needsName = !serverName && isIP(host) !== 0;
    const security = credentials.createSsl(tls.ca, tls.key, tls.cert, {
      checkServerIdentity: needsName ? (_, cert) => checkServerIdentity(host, cert) : undefined,
    });
    const name = needsName ? "kvorum" : serverName;
    const naming = name ? { "grpc.ssl_target_name_override": name } : {};
    return this.create(target, security, naming);
  }

  /** Closes a client from `dial`. With `hasCalls`, its calls can still get their answers. */
  hangUp(client: Client, hasCalls = false): void {
    client.close();
    const destroy = () => {
      this.clients.get(client)?.destroy();
      this.clients.delete(client);
    };
    setTimeout(destroy, hasCalls ? DRAINING_MS : GOODBYE_MS).unref();
  }

  /**
   * Whether the address accepts connections. gRPC would wait for minutes at an address behind a
   * firewall, and would meanwhile not notice that the name of the member has a new address.
   */
  async isReachable(address: string): Promise<boolean> {
    const endpoint = endpointOf(this.withPeerPort(address));
    return !!endpoint && this.test(connect(endpoint), "connect");
  }

  /**
   * Returns an addition to the error of a failed connection if this client lacks TLS, or a suitable
   * certificate. gRPC does not tell this, so a test in the background finds it out for later errors.
   */
  adviceOnTls(address: string): string {
    const [endpoint, now] = [endpointOf(this.withPeerPort(address)), performance.now()];
    if (endpoint && !this.advice && now >= this.nextTlsTestAt) {
      this.nextTlsTestAt = now + TEST_MS;
      void this.findTlsProblem(endpoint).then(
        (problem) => (this.advice ||= problem ? ` (${address} ${problem})` : ""),
        () => {}, // Node.js refuses the settings, which the error of gRPC already says.
      );
    }
    return this.advice;
  }

  close(): void {
    for (const socket of this.sockets) socket.destroy();
    for (const client of this.clients.keys()) this.hangUp(client);
  }

  /** Reads the files again. While they are being replaced, it returns their last contents. */
  private presentTls(): ConnectionOptions["tls"] {
    try {
      const tls = this.tls && this.options.readTls?.();
      if (tls) {
        createSecureContext(tls); // It throws if the key does not belong to the certificate.
        if (tls.ca) new X509Certificate(tls.ca);
        this.tls = tls;
      }
    } catch {}
    return this.tls;
  }

  private create(address: string, security: ChannelCredentials, naming = {}): Client {
    const sockets = new Sockets();
    const [target, options] = endpointOf(address) ? sockets.targetOf(address) : [address];
    const client = new Client(target, security, { ...CHANNEL_OPTIONS, ...naming, ...options });
    this.clients.set(client, sockets);
    return client;
  }

  private withPeerPort(address: string): string {
    const port = this.options.tls?.port;
    return port ? address.replace(/(:\d+)?$/, `:${port}`) : address;
  }

  private async findTlsProblem(endpoint: { host: string; port: number }): Promise<string | false> {
    const [tls, { serverName }] = [this.presentTls(), this.options];
    const target = { ...endpoint, ALPNProtocols: ["h2"] };
    if (!tls) {
      // No data is sent, so the certificate does not matter.
      const socket = connectWithTls({ ...target, rejectUnauthorized: false });
      const hasTls = await this.test(socket, "secureConnect");
      return hasTls && "requires TLS: set tls, or the variable KVORUM_TLS_CA";
    }
    const { ca, cert, key } = tls;
    const socket = connectWithTls({ ...target, ca, cert, key, servername: serverName });
    // With TLS 1.3, a node checks the client after the handshake. It then answers, or hangs up.
    let isRejected = false;
    socket.on("secureConnect", () => {
      for (const event of ["end", "error"]) socket.on(event, () => (isRejected = true));
      socket.write(HTTP2_PREFACE);
    });
    if ((await this.test(socket, "data")) || !isRejected) return false;
    if (cert) return "does not accept the client certificate";
    return "requires a client certificate: set tls.cert and tls.key, or the variables KVORUM_TLS_CERT and KVORUM_TLS_KEY";
  }

  private async test(socket: Socket, success: string): Promise<boolean> {
    this.sockets.add(socket);
    const timer = setTimeout(() => socket.destroy(), TEST_MS);
    const succeeds = await new Promise<boolean>((resolve) => {
      socket.on(success, () => resolve(true));
      for (const failure of ["error", "close"]) socket.on(failure, () => resolve(false));
    });
    clearTimeout(timer);
    this.sockets.delete(socket.destroy());
    return succeeds;
  }
}

export function metadataOf(token: string): Metadata {
  const metadata = new Metadata();
  // A call must have the same result as on a session, which accepts a cost or an amount of 0.
  metadata.set("kvorum-allow-unset", "true");
  if (token) metadata.set("authorization", `Bearer ${token}`);
  return metadata;
}

/** Returns undefined for the other targets of gRPC, such as "unix:/path". */
function endpointOf(address: string): { host: string; port: number } | undefined {
  const [, ipv6, host = ipv6, port] = HOST_AND_PORT.exec(address) ?? [];
  return host && Number(port) < 65_536 ? { host, port: Number(port) } : undefined;
}
