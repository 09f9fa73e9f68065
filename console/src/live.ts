// Live reads for components. The client library keeps them current, on the sockets that all other calls use too.

import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { codeToString } from "@connectrpc/connect/protocol-connect";
import { useEffect, useState } from "preact/hooks";

import { Client, type LiveState } from "../generated/client/index";
import { CallError, type Method } from "./connect";
import { HAS_TLS, addresses, host, tokenForModule, withPort } from "./session";

let current: { token: string; machine: string; client: Client } | undefined;

/** A page shows one machine to one user, so one client is enough. */
function clientOf(machine: string) {
  const token = tokenForModule();
  if (current?.token === token && current.machine === machine) return current.client;
  current?.client.close();
  const hosts = [...new Set([host.value.address, ...addresses])].map(withPort);
  // The session has a token only if it may be sent to all these hosts, and a test user's is no secret.
  const client = new Client(hosts, { tls: HAS_TLS, token: token || undefined, allowPlaintextToken: true }).machine(
    machine,
  );
  current = { token, machine, client };
  return client;
}

export interface Live<T> {
  value?: T;
  error?: CallError;
  index?: bigint;
}

/** The current result of a read, or nothing without a request. All of a page advance together. */
export function useLive<I extends DescMessage, O extends DescMessage>(
  machine: string,
  method: Method<I, O>,
  request: MessageInitShape<I> | undefined,
): Live<MessageShape<O>> {
  const client = request && clientOf(machine);
  const read = request && client?.live(method as DescMethodUnary<I, O>, request);
  const [, show] = useState<LiveState<unknown> | undefined>(undefined);
  useEffect(() => read?.subscribe(show), [client, read?.key]);
  const { value, error, index } = read?.get() ?? {};
  return {
    value,
    index,
    error: error && new CallError(codeToString(error.code), error.rawMessage, error.reason, error.info),
  };
}

/** Waits until the page's live reads include a write. They show their own failures, so this has none. */
export async function shown(machine: string, { index }: { index: bigint }) {
  if (current?.machine !== machine) return;
  current.client.observe(index);
  await current.client.synced().catch(() => {});
}
