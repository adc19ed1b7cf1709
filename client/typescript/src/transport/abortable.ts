// Lets the program destroy the sockets of a gRPC client.
//
// grpc-js cannot give up connecting. A lost machine would keep the program from ending for minutes,
// and a frozen node with TLS forever. But grpc-js passes each address of its resolver to
// `net.connect`, which accepts an AbortSignal there. Tests check this for the pinned version.
//
// Resolvers are an experimental interface of grpc-js, which is why package.json pins its version.
// No stable one reaches the socket: no option supplies it or limits the time for connecting, and
// `close` ends only a connection that has completed its TCP and TLS handshakes.
import { type ChannelOptions, experimental } from "@grpc/grpc-js";
import { setImmediate } from "../base/timers.js";

const SCHEME = "kvorum-dns";
const OPTION = "kvorum.sockets";

/** The sockets of one client. */
export class Sockets {
  private readonly controllers: AbortController[] = [];
  private isDestroyed = false;

  /** Returns the target and the options for a client of `host:port`. */
  targetOf(address: string): [string, ChannelOptions] {
    experimental.registerResolver(SCHEME, Resolver);
    return [`${SCHEME}:${address}`, { [OPTION]: this }];
  }

  newSignal(): AbortSignal {
    const controller = new AbortController();
    this.controllers.push(controller);
    // A closed client can connect once more, and Node.js ignores a signal that is already aborted.
    if (this.isDestroyed) setImmediate(() => this.destroy());
    return controller.signal;
  }

  destroy(): void {
    this.isDestroyed = true;
    for (const controller of this.controllers.splice(0)) controller.abort();
  }
}

/** The resolver for DNS, with a signal in each address. */
class Resolver implements experimental.Resolver {
  static getDefaultAuthority = (target: experimental.GrpcUri) => target.path;
  private readonly dns: experimental.Resolver;
  /** A result that arrives after `destroy` would make a closed client connect forever. */
  private isNeeded = false;

  constructor(
    target: experimental.GrpcUri,
    listener: experimental.ResolverListener,
    options: ChannelOptions,
  ) {
    const withSignal = ({ addresses }: experimental.Endpoint) => ({
      addresses: addresses.map((address) => ({
        ...address,
        get signal() {
          return (options[OPTION] as Sockets).newSignal();
        },
      })),
    });
    const onResult: typeof listener = (found, ...rest) =>
      this.isNeeded &&
      listener(found.ok ? { ok: true, value: found.value.map(withSignal) } : found, ...rest);
    this.dns = experimental.createResolver({ ...target, scheme: "dns" }, onResult, options);
  }

  updateResolution(): void {
    this.isNeeded = true;
    this.dns.updateResolution();
  }

  destroy(): void {
    this.isNeeded = false;
    this.dns.destroy();
  }
}
