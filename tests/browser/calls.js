// Calls of the key-value module that must work with each of Connect's transports, in Node.js and in a page.

import { fromBinary, createFileRegistry } from "@bufbuild/protobuf";
import { base64Decode } from "@bufbuild/protobuf/wire";
import { FileDescriptorProtoSchema } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError, createClient } from "@connectrpc/connect";

function expect(condition, what) {
  if (!condition) throw new Error(`expected ${what}`);
}

/** The descriptors of the services, from the host's reflection, as a Connect stream that is written by hand. */
export async function describe(url) {
  const symbols = ["kv.v1.Kv", "telegraft.v1.Cluster", "grpc.health.v1.Health", "google.rpc.ErrorInfo"];
  const requests = [...symbols.map((symbol) => ({ fileContainingSymbol: symbol })), { fileByFilename: "google/protobuf/duration.proto" }];
  const body = requests.flatMap((request) => {
    const json = new TextEncoder().encode(JSON.stringify(request));
    return [0, 0, 0, 0, json.length, ...json];
  });
  const response = await fetch(`${url}/grpc.reflection.v1.ServerReflection/ServerReflectionInfo`, {
    method: "POST",
    headers: { "content-type": "application/connect+json" },
    body: new Uint8Array(body),
  });
  const bytes = new DataView(await response.arrayBuffer());
  const files = [];
  for (let at = 0; bytes.getUint8(at) === 0; at += 5 + bytes.getUint32(at + 1)) {
    const reply = JSON.parse(new TextDecoder().decode(new Uint8Array(bytes.buffer, at + 5, bytes.getUint32(at + 1))));
    files.push(fromBinary(FileDescriptorProtoSchema, base64Decode(reply.fileDescriptorResponse.fileDescriptorProto[0])));
  }
  return createFileRegistry(...files.map((file) => createFileRegistry(file, (name) => files.find((one) => one.name === name))));
}

/** Writes, reads, fails and watches. `key` must be new. */
export async function exercise(registry, transport, key, machine) {
  const client = (service) => createClient(registry.getService(service), transport);
  const kv = client("kv.v1.Kv");
  const headers = { "telegraft-machine": machine };
  const value = new TextEncoder().encode("red ".repeat(2000));

  let index;
  const session = { ...headers, "telegraft-client-id": crypto.randomUUID(), "telegraft-request-id": "1" };
  for (const attempt of ["a write", "its retry"]) {
    const onHeader = (received) => (index = received.get("telegraft-index"));
    const { version } = await kv.put({ key, value }, { headers: session, onHeader, timeoutMs: 20_000 });
    expect(version === 1n && Number(index) > 0, `version 1 and an index for ${attempt}, not ${version} and ${index}`);
  }
  const read = await kv.get({ key }, { headers: { ...headers, "telegraft-consistency": `at-least:${index}` } });
  expect(read.value.join() === value.join(), "the value that was written");

  const error = await kv.get({ key: "ключ" }, { headers }).catch(ConnectError.from);
  expect(error.code === Code.NotFound && error.rawMessage.includes("ключ"), `NOT_FOUND, not ${error}`);
  const [info] = error.findDetails(registry.getMessage("google.rpc.ErrorInfo"));
  expect(info?.reason === "REJECTED" && info.domain === "telegraft", "the error's details");

  expect((await client("telegraft.v1.Cluster").status({})).hostId > 0n, "the host's status");
  const watching = new AbortController();
  const watch = client("grpc.health.v1.Health").watch({ service: "no.Such" }, { signal: watching.signal });
  const first = await watch[Symbol.asyncIterator]().next();
  expect(first.value.status === 3, "SERVICE_UNKNOWN from a stream that is still open");
  watching.abort();
}
