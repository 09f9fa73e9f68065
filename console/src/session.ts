// The page's connection to the cluster: the token, the host in use, and the move to another host when it fails.

import { fromBinary } from "@bufbuild/protobuf";
import type { DescMessage, MessageInitShape } from "@bufbuild/protobuf";

import { firstRemote } from "../generated/client/plaintext";
import { Events, type Event, type WatchEventsSchema } from "../generated/telegraft/v1/events_pb";
import { Access, Consistency, Telegraft, type CallerIdentity } from "../generated/telegraft/v1/telegraft_pb";
import { CallError, REJECTIONS, encode, isFailure, nameOf, stream, unary, type Method, type Target } from "./connect";
import { Store, sleep } from "./store";

const TIMEOUT_MS = 10_000;
/** How long a call that is safe to repeat is tried: longer than an election. */
const PATIENCE_MS = 20_000;
const RETRY_PAUSE_MS = 250;
const RETRY_PAUSE_MAX_MS = 4000;
/** A stream without a message for this long is resumed, since its host may hang. */
const SILENCE_MS = 30_000;
/** The host in use is probed at this interval, since one that hangs closes no connection. */
const PROBE_PAUSE_MS = 2000;
const PROBE_TIMEOUT_MS = 4000;
/** For how many entries a write may be repeated (docs/clients/libraries.md). */
const WRITE_LIFE = 32_768n;

/** The members when the page was loaded. Its Content-Security-Policy allows calls only to these. */
export const members = document.querySelector<HTMLMetaElement>("meta[name=telegraft-hosts]")!.content.split(" ");
const isOwn = (address: string) => address === location.host.replace(/^localhost:/, "127.0.0.1:");
export const addresses = [
  location.host,
  ...members.filter((address) => address && address !== location.host && !isOwn(address)),
];

export const HAS_TLS = location.protocol === "https:";
/** The browser leaves the default port out of the page's own address. */
export const withPort = (address: string) => (/:\d+$/.test(address) ? address : `${address}:${HAS_TLS ? 443 : 80}`);
/** A host to which the page would send a token over the network without TLS. That needs the user's consent. */
export const plaintextHost = HAS_TLS ? undefined : firstRemote(addresses.map(withPort));
const PLAINTEXT_CONSENT = "allowsPlaintextToken";

export const host = new Store({ address: location.host, answers: true });
/** Who the cluster takes the user for: `undefined` before its answer, an error while the user must sign in. */
export const identity = new Store<CallerIdentity | CallError | undefined>(undefined);
/** Why the newest probe that failed did so. */
export const probeFailure = new Store<unknown>(undefined);

// Since the user has signed in, a host on another computer may have joined.
if (plaintextHost && !sessionStorage.getItem(PLAINTEXT_CONSENT)) sessionStorage.removeItem("token");
let token = sessionStorage.getItem("token") ?? "";
const clientId = Array.from(crypto.getRandomValues(new Uint32Array(4)), (part) => part.toString(36)).join("");
let requestId = 0n;

export const hasToken = () => token !== "";

/** The test user of `telegraft dev` as whom the module is called, or nothing. All other calls keep the operator's token. */
export const testUser = new Store("");
const OF_MODULE: object[] = [Telegraft.method.clientRequest, Telegraft.method.clientQuery];
export const tokenForModule = () => (testUser.value ? `test-user:${testUser.value}` : token);

export const target = (timeoutMs?: number, signal?: AbortSignal): Target => ({
  address: host.value.address,
  token,
  timeoutMs,
  signal,
});

/** Ends the calls that are safe to repeat when the page leaves their host, so that they do not wait for their deadlines. */
let stay = new AbortController();

function leave(address: string) {
  if (host.value.address !== address) return;
  stay.abort(new CallError("unreachable", `${address} does not answer`));
  stay = new AbortController();
  host.set({ address: addresses[(addresses.indexOf(address) + 1) % addresses.length], answers: false });
}

const isOfHost = (error: unknown) =>
  isFailure(error, "unreachable", "unavailable", "deadline_exceeded") && !REJECTIONS.includes(error.reason);

const hasReason = (error: unknown, ...reasons: string[]) =>
  error instanceof CallError && reasons.includes(error.reason);

/** Doubles with each failure. Its random part keeps pages from retrying all at once. */
const pauseAfter = (failures: number) =>
  Math.min(RETRY_PAUSE_MS * 2 ** failures, RETRY_PAUSE_MAX_MS) * (1 - Math.random() / 2);

/** Makes an attempt, and moves the page to another host if this one does not answer. */
async function attempt<T>(to: Target, call: (to: Target) => Promise<T>) {
  try {
    const reply = await call(to);
    if (host.value.address === to.address && !host.value.answers) host.set({ address: to.address, answers: true });
    return reply;
  } catch (error) {
    if (isFailure(error, "unreachable")) leave(to.address);
    throw error;
  }
}

/** The host for the next attempt. A host may be unable to serve one machine, which does not move the whole page. */
function afterFailure(failed: string, error: unknown) {
  if (isFailure(error, "unreachable") && failed !== host.value.address) return host.value.address;
  return addresses[(addresses.indexOf(failed) + 1) % addresses.length];
}

/** Makes a call that is safe to repeat, at other hosts too. `onFailure` gets the error of each attempt. */
export async function ask<I extends DescMessage, O extends DescMessage>(
  method: Method<I, O>,
  request: MessageInitShape<I>,
  onFailure?: (error: unknown) => void,
) {
  const deadline = Date.now() + PATIENCE_MS;
  let overloads = 0;
  for (
    let to = { ...target(TIMEOUT_MS), token: OF_MODULE.includes(method) ? tokenForModule() : token };
    ;
    await sleep(pauseAfter(overloads))
  ) {
    try {
      const signal = to.address === host.value.address ? stay.signal : undefined;
      return await attempt({ ...to, signal }, (to) => unary<I, O>(to, method, request));
    } catch (error) {
      onFailure?.(error);
      if (Date.now() > deadline) throw error;
      if (hasReason(error, "OVERLOADED")) overloads++;
      else if (isOfHost(error)) to = { ...to, address: afterFailure(to.address, error) };
      else throw error;
    }
  }
}

/** Asks one host about itself. */
export const askAt = <I extends DescMessage, O extends DescMessage>(
  address: string,
  method: Method<I, O>,
  request: MessageInitShape<I>,
) => unary<I, O>({ address, token, timeoutMs: PROBE_TIMEOUT_MS }, method, request);

/** Makes one attempt of a read that may take long. */
export const askPatiently = <I extends DescMessage, O extends DescMessage>(
  method: Method<I, O>,
  request: MessageInitShape<I>,
) => attempt(target(60_000), (to) => unary<I, O>(to, method, request));

function inDoubt({ code, message }: CallError) {
  return new CallError(code, `${message}. The change may have been made: check that before you repeat it`);
}

/** Makes a call once, because a second one could have another effect. */
export const change = <I extends DescMessage, O extends DescMessage>(
  method: Method<I, O>,
  request: MessageInitShape<I>,
  timeoutMs = 60_000,
) =>
  attempt(target(timeoutMs), (to) => unary<I, O>(to, method, request)).catch((error) => {
    throw error.metadata?.applied === "no" || !isOfHost(error) ? error : inDoubt(error);
  });

/** Makes a change with a session, so that it is applied once however often it is sent. */
export async function once<I extends DescMessage, O extends DescMessage>(
  method: Method<I, O>,
  request: MessageInitShape<I> & { machine: string },
) {
  const expiresIndex = (await ask(Telegraft.method.locate, { machine: request.machine })).index + WRITE_LIFE;
  // A refusal speaks of one attempt. Only a rejection by the machine, which knows the session, speaks of all.
  let isInDoubt = false;
  const onFailure = (error: unknown) => {
    isInDoubt ||= !(error instanceof CallError && error.metadata.applied === "no");
  };
  return ask<I, O>(method, { ...request, clientId, requestId: ++requestId, expiresIndex }, onFailure).catch((error) => {
    const isKnown = !isInDoubt || hasReason(error, "REJECTED") || error.metadata?.applied === "yes";
    throw isKnown ? error : inDoubt(error);
  });
}

/** Calls a module's write. */
export async function write<I extends DescMessage, O extends DescMessage>(
  machine: string,
  method: Method<I, O>,
  request: MessageInitShape<I>,
) {
  const call = { machine, method: nameOf(method), payload: encode<I>(method.input, request) };
  const { payload, index } = await once(Telegraft.method.clientRequest, call);
  return { reply: fromBinary<O>(method.output, payload), index };
}

/** Calls a module's read, which reflects all earlier writes. */
export async function read<I extends DescMessage, O extends DescMessage>(
  machine: string,
  method: Method<I, O>,
  request: MessageInitShape<I>,
) {
  const call = {
    machine,
    method: nameOf(method),
    payload: encode<I>(method.input, request),
    consistency: Consistency.LINEARIZABLE,
  };
  const { payload, index } = await ask(Telegraft.method.clientQuery, call);
  return { reply: fromBinary<O>(method.output, payload), index };
}

/** The replies of a module's server stream. It is not resumed, because only its module knows where it would continue. */
export const streamReplies = <I extends DescMessage, O extends DescMessage>(
  machine: string,
  method: Method<I, O>,
  request: MessageInitShape<I>,
  signal: AbortSignal,
) => stream<I, O>({ ...target(undefined, signal), token: tokenForModule(), machine }, method, [request]);

/** Follows events until `signal` ends it. After a failure it resumes after the last position, so none is lost or repeated. */
export async function follow(
  request: MessageInitShape<typeof WatchEventsSchema>,
  signal: AbortSignal,
  onEvent: (event: Event) => void,
) {
  let [after, origin] = [request.after ?? "", ""];
  let failures = 0;
  for (let address = host.value.address; !signal.aborted; await sleep(pauseAfter(failures++))) {
    const [moved, silent] = [new AbortController(), new AbortController()];
    // A host that accepts a subscription sends a first message at once.
    let timer = setTimeout(() => silent.abort(), TIMEOUT_MS);
    let acceptedAt: number | undefined;
    const onMove = () => host.value.answers && host.value.address !== address && moved.abort();
    host.changes.addEventListener("change", onMove);
    try {
      await attempt(
        {
          address,
          token: request.method ? tokenForModule() : token,
          signal: AbortSignal.any([signal, moved.signal, silent.signal]),
        },
        async (to) => {
          for await (const event of stream(to, Events.method.watch, [{ ...request, after }])) {
            acceptedAt ??= Date.now();
            clearTimeout(timer);
            timer = setTimeout(() => silent.abort(), SILENCE_MS);
            origin ||= event.origin;
            after = `${event.position}@${origin}`;
            onEvent(event);
          }
        },
      );
    } catch (error) {
      if (moved.signal.aborted) address = host.value.address;
      // An idle machine is silent too, so a host is left only if it does not accept the next subscription.
      else if (silent.signal.aborted) address = acceptedAt ? address : afterFailure(address, error);
      else if (isOfHost(error)) address = afterFailure(address, error);
      else if (!hasReason(error, "SUBSCRIBER_TOO_SLOW", "OVERLOADED")) throw error;
    } finally {
      clearTimeout(timer);
      host.changes.removeEventListener("change", onMove);
    }
    if (moved.signal.aborted || (acceptedAt && Date.now() - acceptedAt > RETRY_PAUSE_MAX_MS)) failures = 0;
  }
}

/** Asks who the user is. Returns whether a host has answered. */
async function probe() {
  const to = target(PROBE_TIMEOUT_MS);
  const identify = (to: Target) =>
    unary(to, Access.method.whoAmI, {}).catch((error) => {
      if (isFailure(error, "unauthenticated")) return error;
      throw error;
    });
  try {
    const found = await attempt(to, identify);
    if (to.token === token && JSON.stringify(found, digits) !== JSON.stringify(identity.value, digits))
      identity.set(found);
    return true;
  } catch (error) {
    probeFailure.set(error);
    if (isOfHost(error)) leave(to.address);
    return false;
  }
}

const digits = (_: string, value: unknown) => (typeof value === "bigint" ? String(value) : value);

export async function keepConnected() {
  for (;;) await sleep((await probe()) ? PROBE_PAUSE_MS : RETRY_PAUSE_MS);
}

/** Uses a token if the cluster accepts it. It is kept for this tab only. */
export async function signIn(given: string, allowsPlaintext: boolean) {
  if (plaintextHost && !allowsPlaintext)
    throw new Error(`the token was not sent, because it would travel to ${plaintextHost} without TLS`);
  if (!/^[!-~]+$/.test(given)) throw new Error("a token has only ASCII letters, digits and punctuation");
  const found = await unary({ ...target(TIMEOUT_MS), token: given }, Access.method.whoAmI, {});
  if (allowsPlaintext) sessionStorage.setItem(PLAINTEXT_CONSENT, "true");
  sessionStorage.setItem("token", (token = given));
  identity.set(found);
}

export function signOut() {
  sessionStorage.clear();
  token = "";
  identity.set(undefined);
  void probe();
}
