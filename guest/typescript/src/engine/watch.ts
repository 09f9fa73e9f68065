// Says where the author's code is, before a limit ends the call: the engine cannot say anything afterwards. The build adds the
// counters for this to the author's functions and loops, and to the loops of packages (`build/instrument.ts`).
//
// A report runs in the middle of the author's code, at a moment that depends on how long that has run. So it throws nothing, runs
// none of the author's hooks for stacks, and leaves their settings as they were.

import { isInCall } from "../entry.js";
import { UsageError } from "../failure.js";
import { shortcuts } from "../shortcuts.js";
import type { Level } from "../types.js";
import { withoutCounters } from "./counters.js";
import { Slot, mailbox } from "./mailbox.js";
import { origin, translate, type Places } from "./places.js";

/** Defined by the first line of the bundle. */
declare const $telegraft: Places & {
  /** Each function and loop that has a counter: the place of a loop of the author's, "" for a function, and null in a package. */
  sites: (string | null)[];
  /** Sets all counters. */
  reset(): void;
  /** Is called when the counter of a site has run out, and returns its next value. */
  step(site: number): number;
  /** The number of the author's functions that run. `deeper` is called when it exceeds `deep`. */
  depth: number;
  deep: number;
  deeper(): void;
};

/** Functions of componentize-qjs. */
declare const __cqjs: { runGc(): void };

/** The steps of a loop between its first two reports, and at most between two. Each interval is 8 times the one before. */
const STEPS_FIRST = 64;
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

/** Maximum number of frames in an error, in a report, and in one from a package. Each costs fuel. */
const ERROR_FRAMES_MAX = 32;
const REPORT_FRAMES_MAX = 10;
const PACKAGE_FRAMES_MAX = 48;

/** Only the author's frames have a line. */
const AUTHORS_FRAME = /^ {4}at .*:\d+\)?$/m;

/** The index of each case of `level` in `wit/machine.wit`. */
const LEVELS: Record<Level, number> = { debug: 0, info: 1, warn: 2, error: 3 };

/** A setting of the engine's stacks. */
interface StackSetting {
  get(): unknown;
  set(value: unknown): void;
}

/** The engine's own accessors of a property of `Error`, which work even after a package has replaced or frozen the property. */
function stackSetting(name: string): StackSetting {
  const { get, set } = Object.getOwnPropertyDescriptor(Error, name)!;
  return { get: get!.bind(Error), set: set!.bind(Error) };
}

const framesLimit = stackSetting("stackTraceLimit");
const stackFormatter = stackSetting("prepareStackTrace");

// The author's code may replace the globals.
const EngineError = Error;
const { min } = Math;

/** The last interval of each site that has had one. */
let intervals: number[] = [];
/** As far as `step` has seen them: the steps of the top level, and the author's steps since the last collection. */
let taken = 0;
let counted = 0;
/** The frame of the running handler, and the newest position since it began. */
let handlerFrame = "";
let position = "";
/** The stack of that position, before its translation. */
let reported: string | undefined;
/** Whether a report is running. A built-in function that it calls may be a polyfill, which has counters too. */
let isReporting = false;

/** Writes to the host's log. At the top level there is no host yet. */
export function log(level: Level, text: string): void {
  if (isInCall()) {
    // The shortcut declines a text in several pieces, which this joins.
    shortcuts.log(LEVELS[level], text.toWellFormed());
  }
}

/** The stack of an error, in the author's files. Empty if the author's code has made it unreadable. */
export function stackOf(error: Error): string {
  try {
    return translate($telegraft, String(error.stack ?? ""));
  } catch {
    return "";
  }
}

/** A text with a stack. If that has no line of the author's, the last known position is added. */
export function locate(text: string): string {
  return AUTHORS_FRAME.test(text) ? text : `${text}\n${position || handlerFrame}`.trimEnd();
}

function reportPosition(frames: string): void {
  position = frames;
  log("debug", `telegraft:at\n${frames}`);
}

/** Reports the running stack, or only the `place` of a loop, which costs much less. */
function report(framesMax = REPORT_FRAMES_MAX, place?: string): void {
  if (isReporting || !isInCall()) {
    return;
  }
  isReporting = true;
  try {
    if (place) {
      reported = undefined;
      reportPosition(`    at ${place}\n${handlerFrame}`);
    } else {
      reportStack(runningStack(framesMax));
    }
  } catch {
    // Memory has run out, or a replaced built-in function has failed. The call goes on, and the host keeps the last position.
  }
  isReporting = false;
}

function reportStack(stack: string): void {
  if (stack !== reported) {
    reported = stack;
    const frames = translate($telegraft, stack);
    reportPosition(AUTHORS_FRAME.test(frames) ? frames : `${frames}\n${handlerFrame}`);
  }
}

/** The running stack in the engine's own format. */
function runningStack(framesMax: number): string {
  const authorsLimit = framesLimit.get();
  const authorsFormatter = stackFormatter.get();
  // This function's own frame is one more.
  framesLimit.set(framesMax + 1);
  stackFormatter.set(undefined);
  try {
    return new EngineError().stack ?? "";
  } finally {
    framesLimit.set(authorsLimit);
    stackFormatter.set(authorsFormatter);
  }
}

/** Returns a function that tells the host which of these functions runs. */
export function watchHandlers(handlers: object[]): (handler: object) => void {
  const known = new Map(
    handlers.map((handler) => {
      const { name, lineNumber = 0, columnNumber = 0 } = handler as { name: string; lineNumber?: number; columnNumber?: number };
      const found = origin($telegraft, lineNumber, columnNumber - 1);
      const written = $telegraft.renamed.get(name) ?? name;
      const frame = `    at ${written || "<anonymous>"}${found ? ` (${found.file}${found.line ? `:${found.line}` : ""})` : ""}`.toWellFormed();
      // Unlike a sum of texts, this is one piece in memory.
      return [handler, { frame, line: ["telegraft:script", frame].join("\n") }];
    }),
  );
  return (handler) => {
    const { frame, line } = known.get(handler)!;
    handlerFrame = frame;
    position = "";
    reported = undefined;
    shortcuts.log(LEVELS.debug, line);
  };
}

export function beginCall(): void {
  $telegraft.depth = 0;
  $telegraft.deep = DEPTH_FIRST;
}

/** Undoes what the top level has counted. Each call starts from the snapshot. */
export function resetCounters(): void {
  $telegraft.reset();
  intervals = [];
  counted = 0;
}

export function collectGarbage(): void {
  __cqjs.runGc();
}

$telegraft.step = (site) => {
  const place = $telegraft.sites[site];
  const interval = intervals[site] ?? 0;
  if (!isInCall()) {
    if ((taken += interval) > BUILD_STEPS_MAX) {
      throw new UsageError("the top level of a file does not end");
    }
  } else if (place && interval === 0) {
    // A loop begins, and one iteration may take all the fuel.
    report(0, place);
  } else {
    report(place === null ? PACKAGE_FRAMES_MAX : REPORT_FRAMES_MAX);
  }
  if (place !== null && (counted += interval) >= COLLECTION_STEPS) {
    counted = 0;
    collectGarbage();
  }
  return (intervals[site] = min(interval * 8 || (place ? STEPS_FIRST : STEPS_MAX / 8), STEPS_MAX));
};

$telegraft.deeper = () => {
  if ($telegraft.depth > DEPTH_MAX) {
    throw new RangeError(`Maximum call stack size exceeded: a recursion is more than ${DEPTH_MAX} calls deep`);
  }
  $telegraft.deep = min($telegraft.deep * 2, DEPTH_MAX);
  report();
};

// The rows of a statement could use up the call's fuel.
mailbox[Slot.reportManyValues] = report;

// Some packages compile the sources of their functions again with `new Function`, where the counters are not in scope.
const sourceOf = Function.prototype.call.bind(Function.prototype.toString);
Function.prototype.toString = function toString(this: object): string {
  return withoutCounters(sourceOf(this));
};

Error.stackTraceLimit = ERROR_FRAMES_MAX;
beginCall();
