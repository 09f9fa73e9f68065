// Makes the calls that the test asks for with the TypeScript library, concurrently. driver.rs describes the lines.

import { createInterface } from "node:readline";
import { createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { Client, TelegraftError } from "@telegraft/client";
import { Beacon, type Signal } from "./beacon/v1/beacon_pb.js";
import { Kv } from "./kv/v1/kv_pb.js";

const clients = new Map<string, Client>();
const subscriptions = new Map<string, AsyncIterator<object>>();

function connect(settings: any): Client {
  const { hosts, token, tokens, ca, cert, key, stream, machine, grpc, attempt_ms: attemptTimeoutMs = 1000 } = settings;
  const transport = (baseUrl: string) => createGrpcTransport({ baseUrl, nodeOptions: { ca, cert, key } });
  const tls = ca !== undefined;
  const client = new Client(hosts, {
    token: tokens ? async () => tokens.shift() ?? Promise.reject(new Error("no token is left")) : token,
    stream,
    tls,
    attemptTimeoutMs,
    transport: stream || grpc ? transport : undefined,
  });
  return machine === undefined ? client : client.machine(machine);
}

async function* map<T>(items: AsyncIterable<T>, toAnswer: (item: T) => object) {
  for await (const item of items) yield toAnswer(item);
}

async function subscribe(client: Client, { subscription: name, kind, key, after }: any): Promise<object> {
  const ofSignal = ({ position, text }: Signal) => ({ position, event: text });
  if (kind === "topics") {
    const events = await client.watch({ topics: [key], after });
    const text = new TextDecoder();
    subscriptions.set(
      name,
      map(events, ({ position, payload }) => ({ position, event: text.decode(payload) })),
    );
    return { position: events.position };
  }
  // Connect's own clients do not tell when a subscription has begun, which matters only without a position.
  if (kind === "method" && after !== "") {
    subscriptions.set(name, map(createClient(Beacon, client).listen({ key, after }), ofSignal));
    return { position: after };
  }
  const signals = await client.subscribe(Beacon.method.listen, { key });
  const read = async (client: Client) => {
    const beacon = createClient(Beacon, client);
    const { index } = await beacon.try({});
    await beacon.run({ steps: [{ action: { case: "send", value: { key, text: "while reading" } } }] });
    return Number(index);
  };
  const updates = () => (after === "" ? signals.withState(read) : signals.resume(after, read));
  subscriptions.set(
    name,
    kind === "method"
      ? map(signals, ofSignal)
      : map(updates(), (one) => (one.kind === "state" ? { state: one.state } : ofSignal(one.event))),
  );
  return { position: signals.position };
}

async function call(client: Client, asked: any) {
  const { id, key, put, observe, linearizable, timeout_ms: timeoutMs } = asked;
  if (asked.anew) client = client.machine(asked.anew);
  client.observe(BigInt(observe ?? 0));
  const kv = createClient(Kv, linearizable ? client.withConsistency("linearizable") : client);
  const run = async (): Promise<object> => {
    if (asked.kind) return subscribe(client, asked);
    if (asked.subscription) return (await subscriptions.get(asked.subscription)!.next()).value;
    return { version: Number((await (put ? kv.put({ key }, { timeoutMs }) : kv.get({ key }, { timeoutMs }))).version) };
  };
  const answer = await run().catch((error) => {
    if (!(error instanceof TelegraftError)) throw error;
    return { code: error.code, reason: error.reason, applied: error.applied, text: error.message };
  });
  console.log(JSON.stringify({ ...answer, id, index: Number(client.index), host: client.host }));
}

for await (const line of createInterface({ input: process.stdin })) {
  const asked = JSON.parse(line);
  const name = JSON.stringify(asked.client);
  if (!clients.has(name)) clients.set(name, connect(asked.client));
  void call(clients.get(name)!, asked);
}
for (const client of clients.values()) client.close();
