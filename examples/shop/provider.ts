// A payment provider to try the shop with. It stands for another company's service, and keeps its books in memory.
//
//   POST /charges        {account, order, card, cents}  202, or 402 if the card is declined, or 409 after a cancellation
//   POST /cancellations  {order}                        200; refunds the order's charge, and refuses a later one
//
// It confirms a charge with a webhook. The card decides what happens: "good" works. "flaky" gets 503 first, and then is
// charged without a response. "silent" is charged, and gets neither a response nor a webhook. Any other is declined.

import { createHmac } from "node:crypto";
import { createServer, request, type Server } from "node:http";
import { text } from "node:stream/consumers";

export interface Response {
  status: number;
  json: { message: string };
}

const response = (status: number, message: string): Response => ({ status, json: { message } });

export class Provider {
  /** The cents that each order has paid, unless they were refunded. */
  readonly charges = new Map<string, number>();
  readonly #canceled = new Set<string>();
  /** What is known about each Idempotency-Key. */
  readonly #keys = new Map<string, { request: string; attempts: number; response?: Response }>();
  readonly #apiKey: string;
  readonly #log: (line: string) => void;
  confirm: (account: string, order: string) => void;

  constructor(apiKey: string, confirm: Provider["confirm"], log: (line: string) => void = () => {}) {
    this.#apiKey = apiKey;
    this.confirm = confirm;
    this.#log = log;
  }

  /** Returns nothing if the response is lost. */
  answer(path: string, header: (name: string) => string | undefined, body: string): Response | undefined {
    if (header("authorization") !== `Bearer ${this.#apiKey}`) {
      return response(401, "the API key is wrong");
    }
    const key = header("idempotency-key");
    const { account, order, card, cents } = parse(body);
    if (!key || typeof order !== "string") {
      return response(400, "a request needs an Idempotency-Key and an order");
    }
    const known = this.#keys.get(key) ?? { request: path + body, attempts: 0 };
    if (known.request !== path + body) {
      return response(422, "the Idempotency-Key belongs to another request");
    }
    this.#keys.set(key, known);
    known.attempts += 1;
    if (card === "flaky" && known.attempts === 1) {
      return response(503, "try again");
    }
    // A repetition gets the first response, and has no effect.
    known.response ??= this.#perform(path, String(account), order, card, cents);
    return card === "silent" || (card === "flaky" && known.attempts === 2) ? undefined : known.response;
  }

  #perform(path: string, account: string, order: string, card: unknown, cents: unknown): Response {
    if (path === "/cancellations") {
      this.#log(`refunded ${this.charges.get(order) ?? 0} cents for order ${order}`);
      this.charges.delete(order);
      this.#canceled.add(order);
      return response(200, "canceled");
    }
    if (path !== "/charges" || typeof cents !== "number" || !Number.isInteger(cents) || cents < 1) {
      return response(400, "this is neither a charge nor a cancellation");
    }
    if (this.#canceled.has(order)) {
      return response(409, "the order is canceled");
    }
    if (card !== "good" && card !== "flaky" && card !== "silent") {
      this.#log(`declined ${cents} cents for order ${order}`);
      return response(402, "the card is declined");
    }
    this.#log(`charged ${cents} cents for order ${order}`);
    this.charges.set(order, (this.charges.get(order) ?? 0) + cents);
    if (card !== "silent") {
      this.confirm(account, order);
    }
    return response(202, "accepted");
  }

  /** An HTTP server for this provider. It loses a response by closing the connection. */
  server(): Server {
    return createServer(async (request, reply) => {
      const body = await text(request).catch(() => "");
      const answer = this.answer(request.url ?? "", (name) => request.headers[name]?.toString(), body);
      if (answer) {
        reply.writeHead(answer.status, { "content-type": "application/json" }).end(JSON.stringify(answer.json));
      } else {
        reply.destroy();
      }
    });
  }
}

function parse(body: string): Record<string, unknown> {
  try {
    return JSON.parse(body) ?? {};
  } catch {
    return {};
  }
}

/** Sends a Standard Webhook to the shop of `telegraft dev` on this port, until that takes it. */
function deliver(port: string, account: string, order: string) {
  const [body, time] = [JSON.stringify({ type: "charge.succeeded", order }), Math.floor(Date.now() / 1000)];
  const signature = createHmac("sha256", "the-secret-of-the-provider")
    .update(`${order}.${time}.${body}`)
    .digest("base64");
  const headers = {
    host: "shop.localhost",
    "webhook-id": order,
    "webhook-timestamp": time,
    "webhook-signature": `v1,${signature}`,
  };
  const again = () => setTimeout(deliver, 1000, port, account, order);
  request(`http://127.0.0.1:${port}/payments/${account}`, { method: "POST", headers })
    .on("response", (answer) => answer.resume().statusCode === 204 || again())
    .on("error", again)
    .end(body);
}

if (import.meta.main) {
  const confirm = (account: string, order: string) => deliver(process.argv[2] ?? "7400", account, order);
  new Provider("the-key-of-the-shop", confirm, (line) => console.log(`provider: ${line}`))
    .server()
    .listen(7499, "127.0.0.1");
}
