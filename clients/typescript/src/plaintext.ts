// Keeps tokens off connections that others can read.

const LOOPBACK = /^(127(\.\d{1,3}){3}|\[::1\]|(.+\.)?localhost):\d+$/i;

/** The first of these addresses that is not on this computer. */
export function firstRemote(addresses: readonly string[]): string | undefined {
  return addresses.find((address) => !LOOPBACK.test(address));
}

/** Throws if a client has a `plaintextHost`: one to which it would send a token over the network without TLS. */
export function refuseToken(plaintextHost: string | undefined): void {
  if (plaintextHost === undefined) return;
  throw new TypeError(
    `anyone on the network could read a token that is sent to ${plaintextHost} without TLS: set \`tls\`, or else \`allowPlaintextToken\``,
  );
}
