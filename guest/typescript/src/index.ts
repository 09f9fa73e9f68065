// The library of a module, for TypeScript and JavaScript. A module is one `Module` with a function for each method of its service.
// Authors import it through their `.telegraft/index.ts`, which binds it to their service and statements: see `build/binding.ts`.

import "./json.js";

export type { JsonObject } from "@bufbuild/protobuf";
export { Backfill, type BackfillStep } from "./backfills.js";
export { cancelCall } from "./cancellation.js";
export { Caller, Context } from "./context.js";
export { continuity } from "./continuity.js";
export * from "./declared/index.js";
export { AlarmSchema, SelectionSchema } from "./descriptors.js";
export { encode } from "./encode.js";
export { Failure, StoreError, type Code, type StatusCode, type StatusDetail } from "./failure.js";
export { files } from "./files.js";
export { HttpResponse, secret, type HttpRequest, type Retry } from "./http.js";
export { Module, ON_ALARM, ON_RESULT, type Method } from "./module.js";
export type { HttpPart, ServerEvent } from "./parts.js";
export { Status, answerWith, wait } from "./replies.js";
export type { CallError, DropResult, HttpResult } from "./results.js";
export { Store, type CheckedStore, type Param, type Row, type StoredFile, type Value } from "./store.js";
export type { Responder, StreamFunctions } from "./streams.js";
export { newSecretToken } from "./tokens.js";
export type { CallName, CallReply, CallRequest, CallResult } from "./types.js";
export type { Alarm, Answer, Fields, Handler, MethodName, Migration, Output, Reply, Request, Selection, StreamHandler } from "./types.js";
export type { Commands, Definition, Description, Handlers, Incoming, Matching, Queries, Service } from "./types.js";
export { byteLength } from "./utf8.js";
