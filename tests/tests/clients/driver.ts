// Makes the calls that the test asks for with the TypeScript library, concurrently. driver.rs describes the lines.

import { createInterface } from "node:readline";
import { createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { Client, TelegraftError } from "@telegraft/client";
import { Kv } from "./kv/v1/kv_pb.js";

const clients = new Map<string, Client>();

function connect(settings: any): Client {
  const { hosts, token, ca, cert, key, stream, machine, grpc, attempt_ms: attemptTimeoutMs = 1000 } = settings;
  const transport = (baseUrl: string) => createGrpcTransport({ baseUrl, nodeOptions: { ca, cert, key } });
  const tls = ca !== undefined;
  const client = new Client(hosts, {
    token,
    stream,
    tls,
    attemptTimeoutMs,
    transport: stream || grpc ? transport : undefined,
  });
  return machine === undefined ? client : client.machine(machine);
}

async function call(client: Client, { id, key, put, observe, linearizable, timeout_ms: timeoutMs }: any) {
  client.observe(BigInt(observe ?? 0));
  const kv = createClient(Kv, linearizable ? client.withConsistency("linearizable") : client);
  const answer = await (put ? kv.put({ key }, { timeoutMs }) : kv.get({ key }, { timeoutMs })).then(
    (reply) => ({ version: Number(reply.version) }),
    (error) => {
      if (!(error instanceof TelegraftError)) throw error;
      return { code: error.code, reason: error.reason, applied: error.applied, text: error.message };
    },
  );
  console.log(JSON.stringify({ ...answer, id, index: Number(client.index), host: client.host }));
}

for await (const line of createInterface({ input: process.stdin })) {
  const asked = JSON.parse(line);
  const name = JSON.stringify(asked.client);
  if (!clients.has(name)) clients.set(name, connect(asked.client));
  void call(clients.get(name)!, asked);
}
for (const client of clients.values()) client.close();
