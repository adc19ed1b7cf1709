// Chooses the node that gets the calls.
//
// Every node accepts unary calls, so any given address is good enough to begin with. Each session
// reports the leader. As soon as the leader confirms this at its own address, it gets the calls.
// If that address cannot be reached, the calls stay where they are.
//
// If the node fails or is silent, the client *searches*: it opens a session on every other node,
// because each of them reports a new leader as soon as it knows one.
import { randomInt } from "node:crypto";
import type { Client } from "@grpc/grpc-js";
import { Channel, type ChannelOwner } from "./channel.js";
import type { Dialer } from "./dialer.js";
import type { Leadership } from "../generated/kvorumpb/v1/kv.js";
import { Identity } from "./identity.js";
import { performance } from "../base/timers.js";

/** The silence after which the client searches, in ticks of 100 ms. An election takes longer. */
const SEARCH_AFTER_TICKS = 4;
/** A silent node has this time to show that it knows the newest term too. */
const GRACE_TICKS = 2;
/** For this time after the leader has failed, the client expects an election. */
const ELECTION_MS = 2_000;
/** This limits the rate of new connections during an outage. */
const MIN_CONNECTION_AGE_MS = 1_000;
/** How often calls make the client try the address of the leader, if they go to another node. */
const REVIEW_MS = 1_000;

export class Nodes implements ChannelOwner {
  token = "";
  readonly hasOneAddress: boolean;
  private current: Channel;
  private readonly given: Channel[];
  /** The channels to the members whose addresses were not given. */
  private readonly members = new Map<string, Channel>();
  /** The channel that has failed last. */
  private left?: { channel: Channel; at: number; wasLeader: boolean };
  private reviewAt = 0;

  constructor(
    private readonly addresses: string[],
    readonly dialer: Dialer,
    readonly namespace: string,
    readonly patienceMs?: number,
    readonly identity = new Identity(),
  ) {
    // A single address may be that of a Service, where a second connection leads to another node.
    this.hasOneAddress = addresses.length === 1;
    const all = this.hasOneAddress ? [...addresses, ...addresses] : addresses;
    this.given = all.map((address) => new Channel(address.trim(), true, this));
    this.current = this.given[randomInt(all.length)];
    // Unusable settings fail now, and not in a call.
    dialer.hangUp(dialer.dial(this.current.address));
  }

  /** Returns the nodes for the streams of a partition, which has its own leader. */
  forGroup(group: string): Nodes {
    return new Nodes(this.addresses, this.dialer, group, this.patienceMs, this.identity);
  }

  /** The addresses for watches: the given ones, and that of the calls, which may be the last one alive. */
  get entrances(): string[] {
    return [...new Set([...this.given, this.current].map(({ address }) => address))];
  }

  /** The address of the leader, if it invites the watches of this client. */
  get invitation(): string | undefined {
    const { report, address } = this.current;
    return report?.invitesWatches && report.address === address ? address : undefined;
  }

  /** A session has the token with which it was opened, so a new token needs new sessions. */
  useToken(token: string): void {
    if (token !== this.token) for (const channel of this.channels) channel.endSession();
    this.token = token;
  }

  /** Returns the channel for the next attempt. */
  choose(): Channel {
    if (performance.now() >= this.reviewAt) this.onLeadership();
    return this.current;
  }

  /**
   * Moves on to the next address, and closes the connection that has failed. A node that is cut off
   * from the others keeps its connections, and a Service sends only new ones to a ready node.
   */
  leave(channel: Channel, { isOverloaded = false } = {}): void {
    if (channel !== this.current) return;
    const [now, wasLeader] = [performance.now(), this.isLeader(channel)];
    if (isOverloaded && wasLeader) return; // Any other node would forward the calls to it.
    this.current = this.after(channel);
    if (isOverloaded) return;
    this.left = { channel, at: now, wasLeader };
    if (now - channel.connectedAt >= MIN_CONNECTION_AGE_MS) channel.disconnect();
    else if (channel.hasSession) channel.endSession();
    this.listen(channel);
    this.onLeadership();
  }

  /** Whether a retry should wait, because a session will probably report a new leader soon. */
  awaitsLeader(): boolean {
    if (this.current.report && this.isLeader(this.current)) return false;
    const { left } = this;
    const hasLostLeader = left?.wasLeader && performance.now() - left.at < ELECTION_MS;
    if (!hasLostLeader && this.newest()?.leader !== "") return false;
    this.listen(left?.channel);
    return this.channels.some((channel) => channel.hasSession);
  }

  close(): void {
    for (const channel of this.channels) channel.close();
    this.dialer.close();
  }

  dialNext(channel: Channel): Client {
    return this.dialer.dial(this.after(channel).address);
  }

  accepts(channel: Channel, leadership: Leadership): boolean {
    if (!this.identity.accepts(leadership, channel.isGiven)) {
      if (channel === this.current) this.current = this.after(channel);
      return false;
    }
    this.updateMembers(leadership.members);
    return true;
  }

  onLeadership(): void {
    this.reviewAt = performance.now() + REVIEW_MS;
    const newest = this.newest();
    if (!newest?.address) return;
    const knows = ({ report }: Channel) => report?.term === newest.term && report.address !== "";
    const leader = this.channels.find(({ address }) => address === newest.address);
    if (leader && knows(leader)) {
      this.current = leader;
      return;
    }
    leader?.listen();
    // The next address may be that of a frozen node, so prefer a node that has just answered.
    if (this.current.leadership) return;
    const others = this.channels.filter((channel) => channel !== this.left?.channel);
    this.current = others.find(knows) ?? this.current;
  }

  onSilence(channel: Channel, ticks: number): void {
    if (ticks < SEARCH_AFTER_TICKS) return;
    this.listen();
    const newest = this.newest();
    if (!newest?.address || newest.address === channel.address) return;
    // A node that knows the newest term is only slow. Its first answer has all results of a write.
    if ((channel.leadership?.term ?? 0n) >= newest.term) return;
    if (ticks < SEARCH_AFTER_TICKS + GRACE_TICKS) return;
    this.leave(channel);
    channel.abandon();
  }

  private get channels(): Channel[] {
    return [...this.given, ...this.members.values()];
  }

  private after(channel: Channel): Channel {
    const next = channel.isGiven ? this.given.indexOf(channel) + 1 : randomInt(this.given.length);
    return this.given[next % this.given.length];
  }

  private isLeader(channel: Channel): boolean {
    return channel.leadership?.address === channel.address;
  }

  /** Returns the report with the highest term, and if possible one that names a leader. */
  private newest(): Leadership | undefined {
    // For a user without a permission, every node names itself, with the term 0.
    const reports = this.channels.flatMap(({ report }) => (report?.term ? [report] : []));
    reports.sort((a, b) => Number(b.term - a.term) || b.leader.length - a.leader.length);
    return reports[0];
  }

  private listen(except?: Channel): void {
    for (const channel of this.channels) if (channel !== except) channel.listen();
  }

  private updateMembers(addresses: string[]): void {
    for (const [address, channel] of this.members) {
      if (addresses.includes(address) || channel === this.current) continue;
      channel.disconnect();
      this.members.delete(address);
    }
    for (const address of addresses) {
      if (this.channels.some((channel) => channel.address === address)) continue;
      this.members.set(address, new Channel(address, false, this));
    }
  }
}
