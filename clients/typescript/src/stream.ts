// Many calls in one gRPC stream (docs/clients/streams.md). Matches replies with their callers.

import type { DescMethodStreaming } from "@bufbuild/protobuf";
import { Code, ConnectError, type Transport } from "@connectrpc/connect";
import { ofCallFailure, ofFailure, type TelegraftError } from "./error.js";
import { type Call, type CallReply, type Messages, methods } from "./wire.js";

/** One stream to one host. It holds a call only while its caller waits. */
export class Stream {
  hasEnded = false;
  readonly #canceler = new AbortController();
  readonly #unsent = new Map<bigint, { call: Call; deadline: number }>();
  readonly #callers = new Map<bigint, { resolve(reply: CallReply): void; reject(error: TelegraftError): void }>();
  #isRetired = false;
  #lastId = 0n;
  #wake = () => {};

  constructor(
    readonly address: string,
    transport: Transport,
    header: Headers,
  ) {
    void this.#serve(transport, header);
  }

  /** Waits for the reply until `signal` aborts. */
  send(call: Call, deadline: number, signal: AbortSignal): Promise<CallReply> {
    const id = ++this.#lastId;
    return new Promise<CallReply>((resolve, reject) => {
      signal.addEventListener("abort", () => reject(signal.reason));
      this.#callers.set(id, { resolve, reject });
      this.#unsent.set(id, { call, deadline });
      this.#wake();
    }).finally(() => {
      this.#callers.delete(id);
      this.#unsent.delete(id);
      if (this.#isRetired) this.retire();
    });
  }

  /** Closes the stream when its last call has ended. */
  retire(): void {
    this.#isRetired = true;
    if (this.#callers.size === 0) this.close();
  }

  close(): void {
    this.#canceler.abort();
  }

  async *#calls() {
    while (!this.hasEnded) {
      for (const [id, { call, deadline }] of this.#unsent) {
        this.#unsent.delete(id);
        yield { id, timeoutMs: Math.max(1, Math.floor(deadline - performance.now())), ...call };
      }
      if (!this.hasEnded) await new Promise<void>((wake) => (this.#wake = wake));
    }
  }

  async #serve(transport: Transport, header: Headers): Promise<void> {
    let end: unknown = new ConnectError("the stream has ended", Code.Unavailable);
    try {
      const method = methods.clientStream as DescMethodStreaming;
      const replies = await transport.stream(method, this.#canceler.signal, 0, header, this.#calls());
      for await (const message of replies.message) {
        const { id, reply, failure } = message as unknown as Messages["StreamReply"];
        if (reply) this.#callers.get(id)?.resolve(reply);
        else if (failure) this.#callers.get(id)?.reject(ofCallFailure(failure, this.address));
      }
    } catch (failure) {
      end = failure;
    }
    this.hasEnded = true;
    this.#wake();
    this.close();
    // The status is about the stream. It does not tell what has become of a call without a reply.
    for (const caller of this.#callers.values()) {
      caller.reject(Object.assign(ofFailure(end, this.address), { applied: "unknown" }));
    }
  }
}
