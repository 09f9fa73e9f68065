// Says where the author's code is, before a limit ends the call: the engine cannot say anything afterwards. The build adds the
// counters for this to the author's functions and loops (`build/instrument.ts`).

import { write } from "telegraft:machine/log@0.2.0";

import { isInCall } from "../entry.js";
import { UsageError } from "../failure.js";
import type { Level } from "../types.js";
import { translate, type Places } from "./places.js";

/** Defined by the first line of the bundle. */
declare const $telegraft: Places & {
  /** The number of calls and iterations until `step` is called. */
  steps: number;
  step(): void;
  /** The number of the author's functions that run. `deeper` is called when it exceeds `deep`. */
  depth: number;
  deep: number;
  deeper(): void;
};

/** Functions of componentize-qjs. */
declare const __cqjs: { runGc(): void };

/** The steps before the first report, and at most between two. An ordinary call makes no report. */
const STEPS_FIRST = 50;
const STEPS_MAX = 20_000;

/**
 * The steps between two collections of garbage. The engine frees all but cycles at once, and the restore after a call frees those.
 * So only a very long call needs a collection, which costs as much as thousands of rows.
 */
const COLLECTION_STEPS = 200_000;

/** Maximum number of steps at the top level, for which no fuel is counted. */
const BUILD_STEPS_MAX = 50_000_000;

/** Maximum depth of the author's functions. The host's stack has room for them, unless callbacks or packages are in between. */
const DEPTH_MAX = 640;

/** The depth of the first report. Each further one is at twice the depth. */
const DEPTH_FIRST = 20;

/** Maximum number of frames in an error, and in a report. Each costs fuel. */
const ERROR_FRAMES_MAX = 32;
const REPORT_FRAMES_MAX = 10;

/** The number of values from which on rows cost much fuel. */
const MANY_VALUES = 3_000;

let interval = STEPS_FIRST;
/** The steps of the call, or of the top level, as far as `step` has seen them. */
let taken = 0;
/** The stack of the call's newest report, before its translation. */
let reported: string | undefined;

/** Writes to the host's log. At the top level there is no host yet. */
export function log(level: Level, text: string): void {
  if (isInCall()) {
    write(level, text.toWellFormed());
  }
}

/** The stack of an error, in the author's files. */
export function stackOf(error: Error): string {
  return translate($telegraft, String(error.stack ?? ""));
}

function report(): void {
  Error.stackTraceLimit = REPORT_FRAMES_MAX;
  const here = new Error();
  Error.stackTraceLimit = ERROR_FRAMES_MAX;
  if (isInCall() && here.stack !== reported) {
    reported = here.stack;
    log("debug", `telegraft:at\n${stackOf(here)}`);
  }
}

/** Reports the place of a statement whose rows could use up the call's fuel. */
export function gotValues(count: number): void {
  if (count >= MANY_VALUES) {
    report();
  }
}

/** Resets the counters for a call. */
export function beginCall(): void {
  $telegraft.steps = interval = STEPS_FIRST;
  $telegraft.depth = 0;
  $telegraft.deep = DEPTH_FIRST;
  reported = undefined;
  taken = 0;
}

export function collectGarbage(): void {
  __cqjs.runGc();
}

$telegraft.step = () => {
  taken += interval;
  if (taken >= COLLECTION_STEPS && taken % COLLECTION_STEPS < interval) {
    collectGarbage();
  }
  if (!isInCall() && taken > BUILD_STEPS_MAX) {
    throw new UsageError("the top level of a file does not end");
  }
  $telegraft.steps = interval = Math.min(interval * 8, STEPS_MAX);
  report();
};

$telegraft.deeper = () => {
  if ($telegraft.depth > DEPTH_MAX) {
    throw new RangeError(`Maximum call stack size exceeded: a recursion is more than ${DEPTH_MAX} calls deep`);
  }
  $telegraft.deep = Math.min($telegraft.deep * 2, DEPTH_MAX);
  report();
};

Error.stackTraceLimit = ERROR_FRAMES_MAX;
beginCall();
