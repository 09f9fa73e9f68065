// The library of a module, for TypeScript and JavaScript. A module is one `Module` with a function for each method of its service.

export { Caller, Context } from "./context.js";
export { AlarmSchema, SelectionSchema } from "./descriptors.js";
export { encode } from "./encode.js";
export { Failure, StoreError, type Code } from "./failure.js";
export { Module, ON_ALARM, type Method } from "./module.js";
export { Store, type Param, type Row, type Value } from "./store.js";
export type { Alarm, Answer, Fields, Handler, MethodName, Migration, Output, Reply, Request, Selection } from "./types.js";
export { byteLength } from "./utf8.js";
