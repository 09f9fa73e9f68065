// The client of one machine: its session, the choice of a host, and the retries.

import {
  create,
  type DescMessage,
  type DescMethodUnary,
  fromBinary,
  type MessageInitShape,
  toBinary,
} from "@bufbuild/protobuf";
import { MethodOptions_IdempotencyLevel as Idempotency } from "@bufbuild/protobuf/wkt";
import { Code, type Transport, type UnaryResponse } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-web";
import { type Applied, isTransient, TelegraftError, told } from "./error.js";
import { type Attempt, Host } from "./host.js";
import type { Call, CallReply } from "./wire.js";

/** Number of log entries after which a write expires: half of those for which a machine remembers sessions. */
const EXPIRY_ENTRIES = 32_768n;
/** How long the answer to `Locate` is used. */
const LOCATION_AGE_MAX_MS = 5_000;
/** The pause after the first failed attempt, and the longest one. Each is twice as long as the one before. */
const PAUSES_MS = [20, 1_000];
/** Longer time limits count as this one, which timers and gRPC's header can hold. */
const TIMEOUT_MAX_MS = 99_999_999;
const CONSISTENCIES = { local: 1, linearizable: 2, "at-least": 3 };

/** What a read reflects (docs/reads.md). */
export type Consistency = keyof typeof CONSISTENCIES;

/** The settings of a `Client`. */
export interface Options {
  /** A bearer token or JWT. Without `tls`, anyone on the network can read it. */
  token?: string;
  /** Connects with TLS. */
  tls?: boolean;
  /** Time limit of a call with all its retries, unless the call has its own `timeoutMs`; 30,000 by default. */
  timeoutMs?: number;
  /** Time limit of a call's first attempt; 2,000 by default. It doubles after each slow attempt. */
  attemptTimeoutMs?: number;
  /** Creates the transport to one host. The default speaks the Connect protocol with `fetch`. */
  transport?: (baseUrl: string) => Transport;
  /** Sends calls in one stream for each host, which is cheaper for hosts. Needs gRPC as the `transport`, and so Node.js. */
  stream?: boolean;
}

/** What the clients of all machines share. */
interface Cluster {
  hosts: Host[];
  options: Options;
  clientId: string;
  lastRequestId: bigint;
  isClosed: boolean;
}

/** A client of one machine, and a transport for the services of its module: `createClient(Service, client)`. */
export class Client implements Transport {
  private readonly cluster: Cluster;
  private readonly state: { machine: string; host: Host; index: bigint; locatedAt: number };
  private readonly consistency: Consistency = "at-least";

  /** Creates a client of the machine `main`. `hosts` are client addresses, such as `127.0.0.1:7400`. */
  constructor(hosts: readonly string[], options: Options = {}) {
    const wrong = hosts.find((address) => !/^[^/\s]+:\d+$/.test(address));
    if (wrong !== undefined)
      throw new TypeError(`"${wrong}" is not an address: write HOST:PORT, for example 127.0.0.1:7400`);
    if (hosts.length === 0) throw new TypeError("a client needs the address of at least one host");
    if (!/^[ -~]*$/.test(options.token ?? "")) throw new TypeError("the token must be ASCII text without a line break");
    if (options.stream && !options.transport)
      throw new TypeError("`stream` needs gRPC as the `transport`: see the README");
    const transport = options.transport ?? ((baseUrl) => createConnectTransport({ baseUrl, useBinaryFormat: true }));
    const scheme = options.tls ? "https" : "http";
    const all = hosts.map((address) => new Host(address, transport(`${scheme}://${address}`), options.token));
    // `crypto.randomUUID` is missing in pages that were loaded without TLS.
    const clientId = Array.from(crypto.getRandomValues(new Uint32Array(4)), (part) => part.toString(16)).join("-");
    this.cluster = { hosts: all, options, clientId, lastRequestId: 0n, isClosed: false };
    this.state = { machine: "", host: all[0], index: 0n, locatedAt: -Infinity };
  }

  /** Creates a client of another machine, on the same connections. Keep it: it has an index of its own. */
  machine(name: string): Client {
    return this.with({ state: { machine: name, host: this.state.host, index: 0n, locatedAt: -Infinity } });
  }

  /** A view of this client whose reads have this consistency. The default is `at-least`, with `index`. */
  withConsistency(consistency: Consistency): Client {
    return this.with({ consistency });
  }

  /** The newest index of the machine's log that this client has seen. Its reads reflect at least this index. */
  get index(): bigint {
    return this.state.index;
  }

  /** Makes later reads reflect at least `index`, which another client of the same machine has seen. */
  observe(index: bigint): void {
    if (index > this.state.index) this.state.index = index;
  }

  /** The address of the host that gets the next call. */
  get host(): string {
    return this.state.host.address;
  }

  /** Ends the streams, which keep Node.js running, and refuses further calls; also for clients made from this one. */
  close(): void {
    this.cluster.isClosed = true;
    for (const host of this.cluster.hosts) host.close();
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
    const to = { machine: this.state.machine, method: `${method.parent.typeName}/${method.name}`, payload };
    // Hosts refuse `at-least` without an index.
    const level = this.consistency === "at-least" && this.index === 0n ? "local" : this.consistency;
    const call: Call =
      method.idempotency === Idempotency.NO_SIDE_EFFECTS
        ? { read: { ...to, consistency: CONSISTENCIES[level], minIndex: this.index } }
        : {
            write: {
              ...to,
              clientId: this.cluster.clientId,
              requestId: ++this.cluster.lastRequestId,
              expiresIndex: 0n,
            },
          };
    // For Connect, 0 means no limit.
    const limit = timeoutMs ?? this.cluster.options.timeoutMs ?? 30_000;
    const deadline = performance.now() + Math.min(limit > 0 ? limit : Infinity, TIMEOUT_MAX_MS);
    const reply = await this.call(call, { deadline, signal, header });
    try {
      const message = fromBinary(method.output, reply.payload);
      const header = new Headers({ "telegraft-index": `${reply.index}` });
      return { stream: false, service: method.parent, method, message, header, trailer: new Headers() };
    } catch (error) {
      throw failed(`the reply: ${error}`, Code.Internal, call.write ? "yes" : "no");
    }
  }

  /** Modules have no streaming methods. */
  stream(): Promise<never> {
    return Promise.reject(failed("a module has no streaming methods", Code.Unimplemented, "no"));
  }

  private with(changes: object): Client {
    return Object.assign(Object.create(Client.prototype), this, changes);
  }

  private async call(call: Call, whole: Attempt): Promise<CallReply> {
    let [limit, pause, inDoubt] = [this.cluster.options.attemptTimeoutMs ?? 2_000, PAUSES_MS[0], false];
    const isCanceled = () => whole.signal?.aborted || this.cluster.isClosed;
    while (!isCanceled()) {
      const begun = performance.now();
      const attempt = { ...whole, deadline: Math.min(whole.deadline, begun + limit) };
      let [host, isSent] = [this.state.host, false];
      try {
        // Once an attempt may have been applied, all further ones must expire with it.
        if (call.write && !inDoubt) {
          await this.locate(host, attempt);
          if (isCanceled()) break;
          call.write.expiresIndex = this.index + EXPIRY_ENTRIES;
        }
        [host, isSent] = [this.state.host, true];
        const reply = await host.send(call, this.cluster.options.stream ?? false, attempt);
        this.observe(reply.index);
        return reply;
      } catch (error) {
        if (!(error instanceof TelegraftError)) throw error;
        // A refusal speaks of one attempt. Only the machine, which knows the session, speaks of all.
        if (call.read || !isSent) error.applied = "no";
        else if (inDoubt && error.applied === "no" && error.reason !== "REJECTED") error.applied = "unknown";
        inDoubt = error.applied !== "no";
        if (/^\d+$/.test(error.info.index ?? "")) this.observe(BigInt(error.info.index));
        if (!isTransient(error) || isCanceled()) throw told(error);
        this.moveOn(host, error);
        const wait = (pause * (1 + Math.random())) / 2 + (error.retryDelayMs ?? 0);
        if (whole.deadline - performance.now() <= wait) throw told(error);
        if (performance.now() - begun >= limit / 2) limit *= 2;
        pause = Math.min(pause * 2, PAUSES_MS[1]);
        await sleep(wait, whole.signal);
      }
    }
    throw failed("the call was canceled, or the client is closed", Code.Canceled, inDoubt ? "unknown" : "no");
  }

  /** Asks for the leader and a recent index, unless it has done so lately. */
  private async locate(host: Host, attempt: Attempt): Promise<void> {
    if (performance.now() - this.state.locatedAt < LOCATION_AGE_MAX_MS) return;
    const location = await host.locate(this.state.machine, attempt);
    this.observe(location.index);
    this.follow(location.leader);
    this.state.locatedAt = performance.now();
  }

  /** Chooses the host for the attempt after a failed one. */
  private moveOn(failed: Host, error: TelegraftError): void {
    // These are not the host's fault, and another host would only forward the write to the same leader.
    if (error.reason !== "OVERLOADED" && error.reason !== "WRITE_EXPIRED") {
      const { hosts } = this.cluster;
      failed.fail();
      // Concurrent calls move on only once.
      if (this.state.host === failed) this.state.host = hosts[(hosts.indexOf(failed) + 1) % hosts.length];
      this.state.locatedAt = -Infinity;
    }
    this.follow(error.info.leader);
  }

  /** Sends calls to the leader, if it is one of the client's hosts: the token must go nowhere else. */
  private follow(leader: string | undefined): void {
    this.state.host =
      this.cluster.hosts.find((host) => host.address === leader && !host.hasFailedLately()) ?? this.state.host;
  }
}

function failed(message: string, code: Code, applied: Applied): TelegraftError {
  return told(Object.assign(new TelegraftError(message, code), { applied }));
}

function sleep(ms: number, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, ms);
    signal?.addEventListener("abort", wake);
  });
}
