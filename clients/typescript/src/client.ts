// The client of one machine: its session, the choice of a host, and the retries.

import {
  create,
  type DescMessage,
  type DescMethodStreaming,
  type DescMethodUnary,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  ScalarType,
  toBinary,
} from "@bufbuild/protobuf";
import { MethodOptions_IdempotencyLevel as Idempotency } from "@bufbuild/protobuf/wkt";
import { Code, type StreamResponse, type Transport, type UnaryResponse } from "@connectrpc/connect";
import { canceled, failed, isTransient, TelegraftError, told } from "./error.js";
import { type Attempt, Host, PAUSES_MS, REMEMBERED_MS } from "./host.js";
import { Kept } from "./kept.js";
import { LiveSet } from "./live.js";
import { Place } from "./place.js";
import { firstRemote } from "./plaintext.js";
import type { Edit, LiveRead } from "./read.js";
import { Seen } from "./seen.js";
import { type Source, Subscription as Events } from "./subscription.js";
import type { FreshToken, Token } from "./token.js";
import { Tunnel } from "./tunnel.js";
import { upload, type Uploaded, type UploadOptions } from "./upload.js";
import { User } from "./user.js";
import { sleep } from "./wait.js";
import type { Call, CallReply, Event } from "./wire.js";

/** The events of `Client.watch` or `Client.subscribe`, in their order, each once. */
export type Subscription<Item> = Events<Item, Client>;

/** Number of log entries after which a write expires: half of those for which a machine remembers sessions. */
const EXPIRY_ENTRIES = 32_768n;
/** How long the answer to `Locate` is used. */
const LOCATION_AGE_MAX_MS = 5_000;
/** As many as a cluster may have. More names are those of dropped machines, so all leaders are then forgotten. */
const MACHINES_MAX = 10_001;
/** Longer time limits count as this one, which timers and gRPC's header can hold. */
const TIMEOUT_MAX_MS = 99_999_999;
/** A host reports that a deadline has passed at most this long before it does. */
const DEADLINE_MARGIN_MS = 500;
const CONSISTENCIES = { local: 1, linearizable: 2, "at-least": 3 };
/** Whether this is a page or one of its workers. */
const IS_BROWSER = "document" in globalThis || "importScripts" in globalThis;

/** What a read reflects (docs/clients/reads.md). */
export type Consistency = keyof typeof CONSISTENCIES;

/** The settings of a `Client`. */
export interface Options {
  /**
   * A bearer token or JWT. It needs `tls`, unless all hosts are on this computer. A function is called before the first
   * call, and whenever a host refuses the token; calls and subscriptions then continue with the new one. They fail if the
   * function does, or if the new token is refused too. After a login or a logout, call `changeUser`.
   */
  token?: string | FreshToken;
  /** Connects with TLS. */
  tls?: boolean;
  /** Sends tokens without `tls` to other computers too, although anyone on the network can read them. */
  allowPlaintextToken?: boolean;
  /** Time limit of a call with all its retries, unless the call has its own `timeoutMs`; 30,000 by default. */
  timeoutMs?: number;
  /** Time limit of a call's first attempt; 2,000 by default. It doubles after each slow attempt. Large calls get more. */
  attemptTimeoutMs?: number;
  /** Sends writes to the first address while it works, such as a load balancer's, instead of to the leader. */
  preferFirst?: boolean;
  /** Creates the transport to one host. The default speaks the Connect protocol with `fetch`. */
  transport?: (baseUrl: string) => Transport;
  /** Sends calls in one stream for each host, which is cheaper for hosts. Needs gRPC as the `transport`, and so Node.js. */
  stream?: boolean;
  /**
   * Sends everything over one WebSocket for each host, which the clients of a page share; by default in browsers. If the
   * upgrade is refused, or the runtime has no `WebSocket`, plain requests are used. It excludes `transport`.
   */
  socket?: boolean;
}

/** Selects the events with one of `topics`, or with a topic that begins with one of `prefixes`; without both, all. */
export interface Topics {
  topics?: string[];
  prefixes?: string[];
  /** The position after which the subscription begins. Without it, it begins after the newest committed entry. */
  after?: string;
}

/** The settings of one subscription. */
export interface SubscribeOptions {
  /** Cancels the subscription. */
  signal?: AbortSignal;
  /** Time limit for finding a host, and the silence after which another one is asked. It does not end the subscription. */
  timeoutMs?: number;
  headers?: HeadersInit;
}

/** What the clients of all machines share. */
interface Cluster {
  hosts: Host[];
  /** Where the machines' leaders were last found. */
  leaders: Map<string, Host>;
  tunnels: Tunnel[];
  options: Options;
  /** A host that must get no token, because others could read it on its way. */
  plaintextHost: string | undefined;
  machines: Kept<Machine>;
  user: User;
  generation: number;
  isClosed: boolean;
  subscriptions: Set<{ close(): void }>;
}

/** What the clients of one machine share. */
interface Machine {
  machine: string;
  place: Place;
  seen: Seen;
  locatedAt: number;
  live?: LiveSet;
  clients: Partial<Record<Consistency, Client>>;
}

/** A client of one machine, and a transport for the services of its module: `createClient(Service, client)`. */
export class Client implements Transport {
  private readonly cluster: Cluster;
  private readonly state: Machine;
  private readonly consistency: Consistency = "at-least";
  /** Gets the index of each reply to this view's reads. */
  private readonly onRead?: (index: bigint) => void;
  /** What this view's writes show at once. */
  private readonly edits: Edit[] = [];
  /** If the module may keep this view's calls waiting: their time limit. */
  private readonly waitMs?: number;

  /** Creates a client of the machine `main`. `hosts` are client addresses, such as `127.0.0.1:7400`. */
  constructor(hosts: readonly string[], options: Options = {}) {
    const wrong = hosts.find((address) => !/^[^/\s]+:\d+$/.test(address));
    if (wrong !== undefined)
      throw new TypeError(`"${wrong}" is not an address: write HOST:PORT, for example 127.0.0.1:7400`);
    if (hosts.length === 0) throw new TypeError("a client needs the address of at least one host");
    const plaintextHost = options.tls || options.allowPlaintextToken ? undefined : firstRemote(hosts);
    const user = new User(options.token, plaintextHost);
    if (options.stream && !options.transport)
      throw new TypeError("`stream` needs gRPC as the `transport`: see the README");
    if (options.socket && options.transport) throw new TypeError("`socket` works only without a `transport`");
    const urls = hosts.map((address) => `${options.tls ? "https" : "http"}://${address}`);
    const hasSockets = (options.socket ?? IS_BROWSER) && !options.transport && "WebSocket" in globalThis;
    const tunnels = hasSockets ? urls.map((url) => Tunnel.acquire(url)) : [];
    const uplink = { bytes: 0, hasOneHost: hosts.length === 1 };
    const all = hosts.map((address, at) => new Host(address, urls[at], options.transport, tunnels[at], uplink));
    // Only `user` keeps the token, in a field that is not printed.
    options = { ...options, token: undefined };
    const subscriptions: Cluster["subscriptions"] = new Set();
    const known = { leaders: new Map(), machines: new Kept<Machine>(), plaintextHost };
    this.cluster = { hosts: all, ...known, tunnels, options, user, generation: 0, isClosed: false, subscriptions };
    this.state = this.stateOf("", all[0]);
  }

  /** The client of a machine, on the same connections. It has an index of its own, and is the same one while it is kept. */
  machine(name: string): Client {
    const client = this.plain(this.stateOf(name, this.state.place.host), this.consistency);
    return this.waitMs === undefined ? client : client.withWaiting(this.waitMs);
  }

  /** A view of this client whose reads have this consistency. The default is `at-least`, with `index`. */
  withConsistency(consistency: Consistency): Client {
    const isPlain = !this.onRead && this.edits.length === 0 && this.waitMs === undefined;
    return isPlain ? this.plain(this.state, consistency) : this.with({ consistency });
  }

  /**
   * A view of this client for calls that the module keeps waiting, such as for a lock, with this time limit. Such a
   * call stays at its host as long as that answers probes, and does not use the stream of calls.
   */
  withWaiting(timeoutMs: number): Client {
    return this.with({ waitMs: timeoutMs });
  }

  /**
   * A view of this client whose writes show at once in its live reads of `method`. `edit` changes a copy of each result as
   * the write will. It runs again for newer results, until they include the write, or the write has failed.
   */
  withOptimistic<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    edit: (reply: MessageShape<O>, request: MessageShape<I>) => void,
  ): Client {
    const apply: Edit["apply"] = (reply, request) => edit(reply as MessageShape<O>, fromBinary(method.input, request));
    return this.with({ edits: [...this.edits, { method: nameOfRead(method), apply }] });
  }

  /**
   * Continues with another user's token, or without one; so do the clients of all other machines. Calls and subscriptions
   * that are under way are canceled. Live reads forget their results at once, and begin again.
   */
  changeUser(token: string | FreshToken | undefined): void {
    const { user, hosts, subscriptions, machines, isClosed } = this.cluster;
    this.cluster.user = new User(token, this.cluster.plaintextHost);
    this.cluster.generation++;
    user.leave();
    for (const subscription of subscriptions) subscription.close();
    if (!isClosed) for (const host of hosts) host.changeUser();
    const notices = machines.values().map((state) => state.live?.changeUser(this.with({ state }).source({})));
    for (const notify of notices) notify?.();
  }

  /** Counts the calls of `changeUser`. What a page has kept from a lower number is another user's. */
  get generation(): number {
    return this.cluster.generation;
  }

  /**
   * The newest index of the machine's log that this client has seen. Its reads reflect at least this index. It starts over
   * when the name gets another machine, as after a restore.
   */
  get index(): bigint {
    return this.state.seen.index;
  }

  /** Makes later reads reflect at least `index`, which another client of the same machine has seen. */
  observe(index: bigint): void {
    this.state.seen.observe(index, "");
  }

  /** The address of the host that gets the next call, unless it has failed. */
  get host(): string {
    return this.state.place.host.address;
  }

  /**
   * Ends streams, subscriptions, live reads and sockets, which keep Node.js running, and refuses further calls; also of
   * clients made from this one.
   */
  close(): void {
    this.cluster.isClosed = true;
    for (const subscription of this.cluster.subscriptions) subscription.close();
    for (const host of this.cluster.hosts) host.close();
    for (const tunnel of this.cluster.tunnels.splice(0)) tunnel.release();
  }

  /** Has a read answered, or a write applied once. Throws a `TelegraftError`. Connect's clients call it. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    signal: AbortSignal | undefined,
    timeoutMs: number | undefined,
    header: HeadersInit | undefined,
    input: MessageInitShape<I>,
  ): Promise<UnaryResponse<I, O>> {
    const payload = toBinary(method.input, create(method.input, input));
    const { user } = this.cluster;
    const to = { machine: this.state.machine, method: `${method.parent.typeName}/${method.name}`, payload, origin: "" };
    const call: Call =
      method.idempotency === Idempotency.NO_SIDE_EFFECTS
        ? { read: { ...to, consistency: 0, minIndex: 0n } }
        : { write: { ...to, clientId: user.clientId, requestId: ++user.lastRequestId, expiresIndex: 0n } };
    const deadline = performance.now() + this.limitMs(timeoutMs ?? this.waitMs);
    const calling = user.run(signal, (signal) => this.call(call, user, { deadline, signal, header }));
    if (call.write && this.edits.length > 0) this.liveSet().expect(this.edits, calling);
    const reply = await calling;
    if (user.hasLeft) throw canceled("call", call.write ? "yes" : "no");
    if (call.read) this.onRead?.(reply.index);
    try {
      const message = fromBinary(method.output, reply.payload);
      const header = new Headers({ "telegraft-index": `${reply.index}` });
      if (reply.origin !== "") header.set("telegraft-origin", reply.origin);
      return { stream: false, service: method.parent, method, message, header, trailer: new Headers() };
    } catch (error) {
      throw failed(`the reply: ${error}`, Code.Internal, call.write ? "yes" : "no");
    }
  }

  /**
   * A store with the current result of a read method, such as `Chat.method.getChats`. All live reads of this client share
   * one stream, and advance together. Throws a `TypeError` for a write, which generated types do not tell from a read.
   */
  live<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    input: MessageInitShape<I>,
  ): LiveRead<MessageShape<O>> {
    const name = nameOfRead(method);
    const payload = toBinary(method.input, create(method.input, input));
    return this.liveSet().store({ method: name, payload, decode: (reply) => fromBinary(method.output, reply) });
  }

  /**
   * Resolves when each live read that has a listener has a result that reflects `index`, and so every write of this client
   * that has returned. Throws a `TelegraftError` if the reads fail, or after the time limit.
   */
  synced({ signal, timeoutMs }: { signal?: AbortSignal; timeoutMs?: number } = {}): Promise<void> {
    return this.liveSet().synced(this.limitMs(timeoutMs), signal);
  }

  /**
   * Stores a file for this machine, if its module allows that. Pass the result's `id` to a write that attaches it. Works only
   * in a page on the project's domain. Starts over if a host fails, and throws a `TelegraftError` after five attempts.
   */
  async upload(file: Blob, options: UploadOptions = {}): Promise<Uploaded> {
    const { user, isClosed } = this.cluster;
    if (isClosed) throw canceled("upload");
    return user.run(options.signal, (signal) => upload(this.state.machine || "main", file, user.tokens, { ...options, signal }));
  }

  /** Subscribes to topics. Resolves when a host has accepted the subscription. */
  watch({ topics, prefixes, after = "" }: Topics = {}, options: SubscribeOptions = {}): Promise<Subscription<Event>> {
    const asked = { machine: this.state.machine, topics, prefixes, after };
    return Events.begin(this.source(options), asked, (event) => event);
  }

  /** Like `watch`, for a subscription of the module such as `Chat.method.subscribe`, after the request's `after`. */
  async subscribe<I extends DescMessage, O extends DescMessage>(
    method: DescMethodStreaming<I, O>,
    input: MessageInitShape<I>,
    options: SubscribeOptions = {},
  ): Promise<Subscription<MessageShape<O>>> {
    checkSubscription(method);
    const request = toBinary(method.input, create(method.input, input));
    const name = `${method.parent.typeName}/${method.name}`;
    const after = (input as { after?: string }).after ?? "";
    const asked = { machine: this.state.machine, method: name, request, after };
    return Events.begin(this.source(options), asked, ({ position, payload }) => {
      try {
        return Object.assign(fromBinary(method.output, payload), { position });
      } catch (error) {
        throw failed(`the event ${position}: ${error}`, Code.Internal, "no");
      }
    });
  }

  /** Begins a subscription of the module, and refuses its other streams. Connect's clients call it. */
  async stream<I extends DescMessage, O extends DescMessage>(
    method: DescMethodStreaming<I, O>,
    signal: AbortSignal | undefined,
    timeoutMs: number | undefined,
    headers: HeadersInit | undefined,
    input: AsyncIterable<MessageInitShape<I>>,
  ): Promise<StreamResponse<I, O>> {
    checkSubscription(method);
    const { user } = this.cluster;
    const { value } = await input[Symbol.asyncIterator]().next();
    if (user.hasLeft) throw canceled("subscription");
    const message = await this.subscribe(method, value, { signal, timeoutMs, headers });
    const header = new Headers({ "telegraft-position": message.position });
    return { stream: true, service: method.parent, method, message, header, trailer: new Headers() };
  }

  private stateOf(machine: string, host: Host): Machine {
    return this.cluster.machines.get(machine, () => {
      const place = new Place(this.cluster.hosts, host);
      place.approach(this.cluster.leaders.get(machine));
      return { machine, place, seen: new Seen(), locatedAt: -Infinity, clients: {} };
    });
  }

  /** The same object each time, so that a component can ask for it in each rendering. */
  private plain(state: Machine, consistency: Consistency): Client {
    const changes = { state, consistency, onRead: undefined, edits: [], waitMs: undefined };
    return (state.clients[consistency] ??= this.with(changes));
  }

  private liveSet(): LiveSet {
    return (this.state.live ??= new LiveSet(this.state.machine, this.source({})));
  }

  private source({ signal, timeoutMs, headers }: SubscribeOptions): Source<Client> {
    const { hosts, options, subscriptions, user } = this.cluster;
    return {
      reporting: (onRead) => this.with({ onRead }),
      seen: this.state.seen,
      hosts,
      first: this.state.place.host,
      tokens: user.tokens.unlessIn(headers),
      timeoutMs: this.limitMs(timeoutMs),
      attemptTimeoutMs: options.attemptTimeoutMs ?? 2_000,
      subscriptions,
      signal,
      isCanceled: () => signal?.aborted || this.cluster.isClosed || user.hasLeft,
      header: headers,
    };
  }

  private limitMs(own: number | undefined): number {
    // For Connect, 0 means no limit.
    const limit = own ?? this.cluster.options.timeoutMs ?? 30_000;
    return Math.min(limit > 0 ? limit : Infinity, TIMEOUT_MAX_MS);
  }

  private with(changes: object): Client {
    return Object.assign(Object.create(Client.prototype), this, changes);
  }

  private async call(call: Call, user: User, whole: Attempt): Promise<CallReply> {
    let [limit, pause, inDoubt] = [this.cluster.options.attemptTimeoutMs ?? 2_000, PAUSES_MS[0], false];
    const isCanceled = () => whole.signal?.aborted || this.cluster.isClosed;
    const tokens = user.tokens.unlessIn(whole.header);
    // The token of the newest attempt that was not in doubt.
    let sentWith: Token | undefined;
    let wasRefused = false;
    const waits = this.waitMs !== undefined;
    while (!isCanceled()) {
      await this.state.place.choose(whole.deadline, whole.signal);
      if (isCanceled()) break;
      const token = await tokens.get(whole.deadline, whole.signal).catch((error: TelegraftError) => {
        throw told(Object.assign(error, { applied: inDoubt ? "unknown" : "no" }));
      });
      const begun = performance.now();
      const attempt = { ...whole, deadline: Math.min(whole.deadline, begun + limit), latest: whole.deadline };
      let [host, isSent] = [this.state.place.host, false];
      try {
        if (call.write && (!inDoubt || token.principal === undefined)) await this.locate(host, token, attempt);
        if (isCanceled()) break;
        // Once an attempt may have been applied, all further ones must expire with it, in the same log.
        if (!inDoubt) {
          this.prepare(call);
          sentWith = token;
        } else if (token.principal !== sentWith?.principal) {
          // Another principal has other sessions, so the machine would take the write for a new one.
          const message = "the new token is that of another principal, which cannot repeat the write";
          throw new TelegraftError(message, Code.Unauthenticated);
        }
        [host, isSent] = [this.state.place.host, true];
        const reply = await host.send(call, this.cluster.options.stream ?? false, token, { ...attempt, waits });
        this.state.seen.observe(reply.index, reply.origin);
        return reply;
      } catch (error) {
        if (!(error instanceof TelegraftError)) throw error;
        // A refusal speaks of one attempt. Only the machine, which knows the session, speaks of all.
        if (call.read || (!isSent && !inDoubt)) error.applied = "no";
        else if (inDoubt && error.applied === "no" && error.reason !== "REJECTED") error.applied = "unknown";
        inDoubt = error.applied !== "no";
        if (user.hasLeft) throw canceled("call", error.applied);
        this.state.seen.learn((call.write ?? call.read).origin, error);
        // A new token gets one chance.
        const hadChance: boolean = wasRefused;
        wasRefused = tokens.replaces(token, error);
        if (wasRefused && !hadChance) continue;
        // The new machine may not know the session of a write that is in doubt.
        const startsOver = error.reason === "OTHER_ORIGIN" && !inDoubt;
        if (!(startsOver || isTransient(error)) || isCanceled()) throw told(error);
        // A wait that lasts until its deadline is not the host's fault, so other calls stay there.
        const isLate = error.code === Code.DeadlineExceeded;
        if (waits && isLate && whole.deadline - performance.now() <= DEADLINE_MARGIN_MS) {
          host.isSilent = false;
          throw told(error);
        }
        this.moveOn(host, error);
        const wait = (pause * (1 + Math.random())) / 2 + (error.retryDelayMs ?? 0);
        if (whole.deadline - performance.now() <= wait) throw told(error);
        // A wait that was interrupted does not count as a slow attempt.
        if (performance.now() - begun >= limit / 2 && (isLate || !waits)) limit *= 2;
        pause = Math.min(pause * 2, PAUSES_MS[1]);
        await sleep(wait, whole.signal);
      }
    }
    throw canceled("call", inDoubt ? "unknown" : "no");
  }

  /** Gives a call the client's index and its origin. */
  private prepare(call: Call): void {
    const { index, origin } = this.state.seen;
    // Hosts refuse `at-least` without an index.
    const level = this.consistency === "at-least" && index === 0n ? "local" : this.consistency;
    if (call.write) Object.assign(call.write, { expiresIndex: index + EXPIRY_ENTRIES, origin });
    else Object.assign(call.read, { consistency: CONSISTENCIES[level], minIndex: index, origin });
  }

  /** Asks for the leader, a recent index and the token's principal, unless it has done so lately. */
  private async locate(host: Host, token: Token, attempt: Attempt): Promise<void> {
    if (performance.now() - this.state.locatedAt < LOCATION_AGE_MAX_MS && token.principal !== undefined) return;
    const location = await host.locate(this.state.machine, token, attempt);
    token.principal ??= location.principal;
    this.state.seen.observe(location.index, location.origin);
    this.follow(location.leader);
    this.state.locatedAt = performance.now();
  }

  /** Takes in a failed attempt. */
  private moveOn(failed: Host, error: TelegraftError): void {
    // These are not the host's fault, and another host would only forward the write to the same leader.
    if (!["OVERLOADED", "WRITE_EXPIRED", "OTHER_ORIGIN"].includes(error.reason)) {
      failed.fail();
      this.state.place.leave(failed);
      this.state.locatedAt = -Infinity;
    }
    this.follow(error.info.leader);
  }

  /** Sends calls to the leader once it has answered, if it is one of the client's hosts: the token must go nowhere else. */
  private follow(leader: string | undefined): void {
    const { hosts, leaders, options } = this.cluster;
    const host = options.preferFirst ? hosts[0] : hosts.find((host) => host.address === leader);
    if (!host || host.hasFailedLately()) return;
    if (leaders.size >= MACHINES_MAX && !leaders.has(this.state.machine)) leaders.clear();
    leaders.set(this.state.machine, host);
    host.probe(REMEMBERED_MS);
    this.state.place.approach(host);
  }
}

/** Throws unless the method is a subscription. Other streams have no position at which they could resume. */
function checkSubscription(method: DescMethodStreaming): void {
  const hasText = (message: DescMessage, name: string): boolean =>
    message.fields.some((one) => one.name === name && one.fieldKind === "scalar" && one.scalar === ScalarType.STRING);
  const hasPositions = hasText(method.input, "after") && hasText(method.output, "position");
  if (method.methodKind === "server_streaming" && hasPositions) return;
  const name = `${method.parent.typeName}/${method.name}`;
  const message = `${name} is not a subscription: call this stream with a plain Connect or gRPC transport`;
  throw failed(message, Code.Unimplemented, "no");
}

function nameOfRead(method: DescMethodUnary): string {
  const name = `${method.parent.typeName}/${method.name}`;
  if (method.methodKind !== "unary" || method.idempotency !== Idempotency.NO_SIDE_EFFECTS)
    throw new TypeError(`${name} is not a read, so it cannot be live`);
  return name;
}
