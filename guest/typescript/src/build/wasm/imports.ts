// The functions of the engine and of the host that the library's Wasm code calls.

import { I32, I64, imported, type ImportedFunc } from "./assembly.js";

/** The name under which the Wasm code imports the engine's core instance. */
export const ENGINE = "engine";

/** A function of QuickJS. The engine neither exports nor names it, so `internals.ts` looks for it. */
export interface EngineFunc extends ImportedFunc {
  /** An export of the engine, from whose calls this is the nearest function of its type. */
  reachedFrom: string;
}

function ofEngine(field: string, reachedFrom: string, parameters: number[], results: number[]): EngineFunc {
  return { ...imported(ENGINE, field, parameters, results), reachedFrom };
}

/** Each but `realloc` takes the engine's context first. See `quickjs.c` for the other parameters. */
export const QUICKJS = {
  call: ofEngine("JS_CallInternal", "wit_dylib_export_call", [I32, I64, I64, I64, I32, I32, I32], [I64]),
  newArrayBuffer: ofEngine("js_array_buffer_constructor3", "wit_dylib_push_list", [I32, I64, I64, I32, I32, I32, I32, I32, I32], [I64]),
  newBigInt64: ofEngine("JS_NewBigInt64", "wit_dylib_push_s64", [I32, I64], [I64]),
  newBigUint64: ofEngine("JS_NewBigUint64", "wit_dylib_push_u64", [I32, I64], [I64]),
  newObject: ofEngine("JS_NewObjectFromShape", "wit_dylib_push_list", [I32, I32, I32, I32], [I64]),
  newString: ofEngine("JS_NewStringLen", "wit_dylib_push_string", [I32, I32, I32], [I64]),
  /** The function of C behind `ALLOCATOR.reallocate`. It returns 0 if the memory cannot grow. */
  realloc: ofEngine("realloc", "cabi_realloc", [I32, I32], [I32]),
  setProperty: ofEngine("JS_SetPropertyValue", "wit_dylib_list_append", [I32, I64, I64, I64, I32], [I32]),
};

/** The allocator, which the host also uses for the lists and texts that it passes. */
export const ALLOCATOR = {
  /** Takes the old address, the old size, the alignment and the size. Traps if the memory cannot grow. */
  reallocate: imported("env", "cabi_realloc", [I32, I32, I32, I32], [I32]),
  /** Takes a call's state, the address, the size, the alignment, and whether to wait for the end of that call. */
  free: imported("env", "wit_dylib_dealloc_bytes", [I32, I32, I32, I32, I32], []),
};

/** The functions of `wit/machine.wit`, in the canonical ABI: a text or a list is an address and a length, and the result's address is last. */
export const HOST = {
  execute: imported("telegraft:machine/store@0.2.0", "execute", [I32, I32, I32, I32, I32], []),
  query: imported("telegraft:machine/store@0.2.0", "query", [I32, I32, I32, I32, I32], []),
  log: imported("telegraft:machine/log@0.2.0", "write", [I32, I32, I32], []),
};
