// SipHash-2-4 (Aumasson and Bernstein, "SipHash: a fast short-input PRF", 2012), from which all ids and random values follow. Its key is
// the call's entropy, so no value reveals another one, or the entropy. `build/wasm/random.ts` computes the same for less fuel.

/** The state at the start is these numbers, combined with the two halves of the key in turn. */
export const INITIAL_STATE = [0x736f6d6570736575n, 0x646f72616e646f6dn, 0x6c7967656e657261n, 0x7465646279746573n];

/** The last word of a message has its length in bytes as its highest byte. */
export const LAST_WORD = 16n << 56n;

const wrapped = (bits: bigint): bigint => BigInt.asUintN(64, bits);
const rotated = (bits: bigint, by: bigint): bigint => wrapped(bits << by) | (bits >> (64n - by));

function sipRound([v0, v1, v2, v3]: bigint[]): bigint[] {
  v0 = wrapped(v0 + v1);
  v1 = rotated(v1, 13n) ^ v0;
  v0 = rotated(v0, 32n);
  v2 = wrapped(v2 + v3);
  v3 = rotated(v3, 16n) ^ v2;
  v0 = wrapped(v0 + v3);
  v3 = rotated(v3, 21n) ^ v0;
  v2 = wrapped(v2 + v1);
  v1 = rotated(v1, 17n) ^ v2;
  v2 = rotated(v2, 32n);
  return [v0, v1, v2, v3];
}

/** The hash of a message of two words: the number of a stream of random values, and a position in it. */
export function sipHash(keyHigh: bigint, keyLow: bigint, stream: bigint, position: bigint): bigint {
  let state = INITIAL_STATE.map((constant, index) => constant ^ wrapped(index % 2 === 0 ? keyHigh : keyLow));
  for (const word of [stream, position, LAST_WORD]) {
    state[3] ^= word;
    state = sipRound(sipRound(state));
    state[0] ^= word;
  }
  state[2] ^= 0xffn;
  for (let round = 0; round < 4; round++) {
    state = sipRound(state);
  }
  return state[0] ^ state[1] ^ state[2] ^ state[3];
}

/** The highest 53 bits of `sipHash`, which a number holds exactly. */
export function randomBitsOf(keyHigh: bigint, keyLow: bigint, stream: bigint, position: bigint): number {
  return Number(sipHash(keyHigh, keyLow, stream, position) >> 11n);
}
