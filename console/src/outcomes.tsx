// How calls have ended, and what their modules have logged.

import type { CallOutcome, LogLine } from "../generated/telegraft/v1/monitor_pb";
import { duration } from "./format";
import { Badge, type Tone } from "./parts";

/** The gRPC codes that outcomes have, by their numbers. */
const CODES: Record<number, string> = {
  0: "OK",
  1: "Canceled",
  2: "Unknown",
  3: "Invalid argument",
  4: "Deadline exceeded",
  5: "Not found",
  6: "Already exists",
  7: "Permission denied",
  8: "Resource exhausted",
  9: "Failed precondition",
  10: "Aborted",
  11: "Out of range",
  12: "Unimplemented",
  13: "Internal",
  14: "Unavailable",
  15: "Data loss",
  16: "Unauthenticated",
};
const TONES: Record<string, Tone> = { warn: "warn", error: "bad" };

export const codeOf = ({ code }: { code: number }) => CODES[code] ?? `Code ${code}`;
export const took = (outcome?: CallOutcome) => (outcome?.timeNs ? duration(Number(outcome.timeNs) / 1000) : undefined);

export const Outcome = ({ outcome }: { outcome: CallOutcome }) => (
  <Badge tone={outcome.code ? "bad" : "good"}>{codeOf(outcome)}</Badge>
);

export const Level = ({ line }: { line: LogLine }) => <Badge tone={TONES[line.level]}>{line.level}</Badge>;

export const Lines = ({ lines }: { lines: LogLine[] }) => (
  <ol class="lines" aria-label="Log lines">
    {lines.map((line) => (
      <li>
        <Level line={line} />
        <pre>{line.text}</pre>
      </li>
    ))}
  </ol>
);
