// Prints the outcome of each call in the first argument, as JSON. With the second argument "plain", Node.js converts with its own zones.

import { convertAround } from "./conversions.js";

interface Call {
  method: "Convert" | "Try";
  request: { library: string; zone: string; change: string; name: string };
}

const calls = JSON.parse(process.argv[2]) as Call[];

async function nativeOutcomes(): Promise<string[]> {
  // As in a test file, the module's top level runs first.
  const { default: module } = await import("./module.js");
  const { Machine } = await import("./.telegraft/testing.js");
  const machine = new Machine(module);
  return calls.map(({ method, request }) => {
    try {
      return (method === "Try" ? machine.apply(method, request) : machine.read(method, request)).text;
    } catch (failure) {
      return (failure as Error).message;
    }
  });
}

const isPlain = process.argv[3] === "plain";
const outcomes = isPlain ? calls.map(({ request }) => convertAround(request.library, request.zone, request.change)) : await nativeOutcomes();
console.log(JSON.stringify(outcomes));
