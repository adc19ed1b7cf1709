// Lets a program end although a stream of gRPC is open.
//
// grpc-js keeps the program running while a connection has a call, and does not expose the
// connection. But Node.js reports each new stream of HTTP/2 with its headers on a public channel.
import { subscribe } from "node:diagnostics_channel";
import type { ClientHttp2Stream, OutgoingHttpHeaders } from "node:http2";
import type { Metadata } from "@grpc/grpc-js";

const HEADER = "kvorum-background";
let isSubscribed = false;

/** Marks a stream. Its connection must carry no calls that the program awaits. */
export function markAsBackground(metadata: Metadata): void {
  metadata.set(HEADER, "true");
  if (isSubscribed) return;
  isSubscribed = true;
  subscribe("http2.client.stream.created", (message) => {
    const { stream, headers } = message as {
      stream: ClientHttp2Stream;
      headers: OutgoingHttpHeaders;
    };
    // grpc-js calls `ref` after it has created the stream.
    if (headers[HEADER]) queueMicrotask(() => stream.session?.unref());
  });
}
