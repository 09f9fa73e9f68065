// What authors use to declare methods without a .proto file.

export { command, linearizable, query, type Declare, type RouteRequest, type RouteResponse } from "./methods.js";
export { v, type Declared, type Infer } from "./v.js";
