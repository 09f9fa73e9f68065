// What a call knows about its log entry and its caller.

import { Failure } from "./failure.js";
import { shortcuts } from "./shortcuts.js";
import { sipHash } from "./siphash.js";

/** The stream of `sipHash` for ids, as in the library for Rust. */
export const ID_STREAM = (1n << 64n) - 3n;
/** The bits of an id that its number and its random bits share. */
export const SHARED_BITS = 57n;
/** The highest number of an id: its length must fit into 5 bits. */
export const ID_NUMBER_MAX = (1n << 31n) - 1n;

export type CallerKind = "anonymous" | "certificate" | "token" | "machine";

/** What the principal of a machine begins with. */
const MACHINE = "machine:";

export interface CallerFields {
  principal?: string;
  machine?: string;
  kind?: CallerKind;
  roles?: string[];
  claims?: Iterable<readonly [string, string]> | Record<string, string>;
}

/** Who made a call, as the host has verified. In tests: `new Caller({ principal: "ada", roles: ["admin"] })`, or with `machine`. */
export class Caller {
  /** The caller's name; empty if the caller is anonymous. */
  principal: string;
  /** The name of the machine that calls; undefined for a client. Its principal is "machine:" and this name. */
  machine: string | undefined;
  /** How the caller proved its name. */
  kind: CallerKind;
  /** The caller's roles on this machine. */
  roles: string[];
  /** The claims of the caller's token that the operator chose to pass. */
  claims: Map<string, string>;

  constructor({ machine, principal = "", kind = principal ? "token" : "anonymous", roles = [], claims = [] }: CallerFields = {}) {
    // The host passes a machine with a name and the kind "anonymous", which no client can have.
    const isMachine = (kind === "anonymous" || kind === "machine") && principal.startsWith(MACHINE);
    this.machine = isMachine ? principal.slice(MACHINE.length) : machine;
    this.principal = this.machine === undefined ? principal : MACHINE + this.machine;
    this.kind = this.machine === undefined ? kind : "machine";
    this.roles = roles;
    this.claims = new Map(Symbol.iterator in claims ? claims : Object.entries(claims));
  }

  /** Whether the caller has not proved a name. */
  isAnonymous(): boolean {
    return this.kind === "anonymous";
  }

  /** Whether the caller has the role with exactly this name. No role includes another one here, not even "admin". */
  hasRole(role: string): boolean {
    return this.roles.includes(role);
  }

  /** Throws `Failure` unless the caller has this role: UNAUTHENTICATED if it is anonymous, else PERMISSION_DENIED. */
  requireRole(role: string): void {
    if (!this.hasRole(role)) {
      throw this.isAnonymous()
        ? new Failure("UNAUTHENTICATED", `this call needs the role ${role}, and the caller is anonymous`)
        : new Failure("PERMISSION_DENIED", `this call needs the role ${role}, which ${this.principal} does not have`);
    }
  }
}

/** The cases of `caller-kind` in `wit/machine.wit`. */
const HOST_KINDS: CallerKind[] = ["anonymous", "certificate", "token"];

/** A caller as `build/wasm/exports.ts` passes it. `claims` has each name followed by its value. */
type HostCaller = [principal: string, kindIndex: number, roles: string[], claims: string[]];

function callerFrom({ 0: principal, 1: kindIndex, 2: roles, 3: namesAndValues }: HostCaller): Caller {
  const claims: [string, string][] = [];
  for (let at = 0; at < namesAndValues.length; at += 2) {
    claims.push([namesAndValues[at], namesAndValues[at + 1]]);
  }
  return new Caller({ principal, kind: HOST_KINDS[kindIndex], roles, claims });
}

/** The context of a log entry: the same on every replica. */
export class Context {
  /** The index of the entry in the machine's log. */
  index: bigint;
  /** Microseconds since the Unix epoch, never smaller than an earlier entry's. */
  timeUs: bigint;
  /** Two numbers of 64 bits, which are the only source of randomness. They reveal all ids and random values of the call. */
  entropy: [bigint, bigint];
  /** Many functions never ask for their caller, so a `HostCaller` is converted only then. */
  #caller: Caller | HostCaller | undefined;
  #idsDrawn = 0n;

  constructor(index: bigint, timeUs: bigint, entropy: [bigint, bigint], caller?: Caller) {
    this.index = index;
    this.timeUs = timeUs;
    this.entropy = entropy;
    this.#caller = caller;
  }

  /** Who made this write or read. */
  caller(): Caller {
    if (Array.isArray(this.#caller)) {
      this.#caller = callerFrom(this.#caller);
    }
    return this.#caller ?? new Caller();
  }

  /** Throws `Failure` unless the caller has this role; see `Caller.requireRole`. */
  requireRole(role: string): void {
    this.caller().requireRole(role);
  }

  /** The entry's time as a Date, which has milliseconds. */
  now(): Date {
    return new Date(Number(this.timeUs / 1000n));
  }

  /**
   * Generates an endless sequence of ids for this entry: UUIDs of version 7, as text. All sequences of a context share one counter,
   * so each `context.ids().next().value` is a new id.
   *
   * The head is the time (48 bits of milliseconds, 12 bits of 1/4,096 milliseconds). The last 62 bits begin with the number of the
   * id within the entry, after 5 bits for its length, and the rest is random. So the ids of an entry ascend, and none reveals another.
   */
  *ids(): Generator<string, never> {
    const { timeUs, entropy } = this;
    const high = entropy[0];
    const low = entropy[1];
    for (;;) {
      const number = this.#idsDrawn++;
      yield shortcuts.id(timeUs, high, low, number) ?? idOf(timeUs, high, low, number);
    }
  }
}

/** The id with this number within an entry: see `Context.ids`. */
export function idOf(timeUs: bigint, entropyHigh: bigint, entropyLow: bigint, number: bigint): string {
  const milliseconds = BigInt.asUintN(48, timeUs / 1000n);
  const fraction = ((timeUs % 1000n) * 4096n) / 1000n;
  const head = (milliseconds << 16n) | (7n << 12n) | fraction;
  const shownNumber = number < ID_NUMBER_MAX ? number : ID_NUMBER_MAX;
  const length = BigInt(32 - Math.clz32(Number(shownNumber)));
  const randomBits = SHARED_BITS - length;
  const random = sipHash(entropyHigh, entropyLow, ID_STREAM, number) >> (64n - randomBits);
  const tail = (length << SHARED_BITS) | (shownNumber << randomBits) | random;
  return withHyphens(((head << 64n) | (1n << 63n) | tail).toString(16).padStart(32, "0"));
}

/** The usual form of a UUID with these 32 digits. */
export function withHyphens(digits: string): string {
  return `${digits.slice(0, 8)}-${digits.slice(8, 12)}-${digits.slice(12, 16)}-${digits.slice(16, 20)}-${digits.slice(20)}`;
}

/** Mixes the bits, so that every input bit affects every output bit (splitmix64's finalizer). For the seeds of tests. */
export function mix(bits: bigint): bigint {
  bits ^= bits >> 30n;
  bits = BigInt.asUintN(64, bits * 0xbf58476d1ce4e5b9n);
  bits ^= bits >> 27n;
  bits = BigInt.asUintN(64, bits * 0x94d049bb133111ebn);
  return bits ^ (bits >> 31n);
}
