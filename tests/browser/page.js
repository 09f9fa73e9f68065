// The script of a page that calls a cluster with Connect's clients for browsers.

import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";
import { describe, exercise } from "./calls.js";

window.callCluster = async (baseUrl, machine) => {
  const registry = await describe(baseUrl);
  const transports = {
    "Connect, JSON": createConnectTransport({ baseUrl }),
    "Connect, JSON, GET": createConnectTransport({ baseUrl, useHttpGet: true }),
    "Connect, binary, GET": createConnectTransport({ baseUrl, useBinaryFormat: true, useHttpGet: true }),
    "gRPC-Web": createGrpcWebTransport({ baseUrl }),
  };
  for (const [name, transport] of Object.entries(transports)) {
    await exercise(registry, transport, `page ${name} ${baseUrl}`, machine);
    document.body.appendChild(document.createElement("p")).textContent = name;
  }
};
