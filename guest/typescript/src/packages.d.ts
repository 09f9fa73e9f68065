// The types of the packages that the library uses and that have none, and of the host's interfaces (`wit/machine.wit`).

declare module "whatwg-url" {
  export const URL: unknown;
  export const URLSearchParams: unknown;
}

/** The project's main file. */
declare module "telegraft-module" {
  const module: unknown;
  export default module;
}

declare module "telegraft:machine/events@0.2.0" {
  export function emit(topic: string, payload: Uint8Array): void;
  export function follow(topic: string, other: string): void;
  export function unfollow(topic: string, other: string): void;
}

declare module "telegraft:machine/alarms@0.2.0" {
  export function set(name: string, atUs: bigint, payload: Uint8Array): void;
  export function cancel(name: string): void;
}

declare module "telegraft:machine/calls@0.2.0" {
  export function http(request: object, callback?: object): void;
  export function write(machine: string, method: string, request: Uint8Array, callback?: object): void;
}

declare module "telegraft:machine/cancellation@0.2.0" {
  export function cancelCall(name: string): void;
}

declare module "telegraft:machine/settings@0.2.0" {
  export function get(name: string): string | null;
}

declare module "telegraft:machine/files@0.2.0" {
  type File = Record<"id" | "name" | "contentType" | "sha256" | "uploader", string> & { size: bigint };
  export function attach(id: string): File | null;
  export function describe(id: string): File | null;
  export function link(id: string, download: boolean): string | null;
  function remove(id: string): boolean;
  export { remove as delete };
}

declare module "telegraft:machine/replies@0.2.0" {
  export function wait(): void;
  export function answerWith(method: string, request: Uint8Array): void;
  export function setStatus(code: number, details: { typeUrl: string; value: Uint8Array }[]): void;
}

declare module "telegraft:machine/continuity@0.2.0" {
  export function servingSinceUs(): bigint;
  export function generation(): bigint;
}

declare module "telegraft:machine/tokens@0.2.0" {
  export function newSecret(): string | null;
}
