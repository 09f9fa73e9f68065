// The reports about a module that is tried.

import { useMemo } from "preact/hooks";

import type {
  DryRunReport,
  RehearsalCost,
  RehearsalDifference,
  RehearsalProgress,
  RehearsalReport,
  RehearsedAnswer,
} from "../../generated/telegraft/v1/telegraft_pb";
import { nameOf } from "../connect";
import { Service, kindOf, type Active } from "../descriptors";
import { bytes, count, counted, duration, named, sentence, short } from "../format";
import { Badge, Empty, Facts, Payload, Table } from "../parts";

const DIFFERENCES_MAX = 20;

/** A difference, with the descriptors of the module that answered in the log. */
type Difference = RehearsalDifference & { service?: Uint8Array };

export interface Rehearsed {
  progress?: RehearsalProgress;
  differences: Difference[];
  report?: RehearsalReport;
}

export function Inspection({ report, active }: { report: DryRunReport; active?: Active }) {
  const service = useMemo(() => new Service(report.service), [report]);
  const removed = active?.service.methods.filter((method) => !service.method(nameOf(method))) ?? [];
  return (
    <>
      <Facts
        items={[
          ["Module", named(report)],
          ["Digest", <code title={report.digest}>{short(report.digest)}</code>],
          [
            "Schema version",
            report.fromSchema === undefined || report.fromSchema === report.schema
              ? report.schema
              : `${report.fromSchema} → ${report.schema}`,
          ],
          ["Compiled in", duration(report.compileUs)],
        ]}
      />
      <ul class="row" aria-label="Methods">
        {service.methods.map((method) => {
          const isNew = active?.module && !active.service.method(nameOf(method));
          return (
            <li title={nameOf(method)}>
              <Badge tone={isNew ? "good" : "plain"}>
                {method.name} · {isNew && "new "}
                {kindOf(method)}
              </Badge>
            </li>
          );
        })}
        {removed.map((method) => (
          <li title={nameOf(method)}>
            <Badge tone="bad">{method.name} · removed</Badge>
          </li>
        ))}
      </ul>
    </>
  );
}

export function DryRun({ report }: { report: DryRunReport }) {
  const refusal = report.refused || report.lossRefusal;
  return (
    <>
      <p class={`notice ${refusal ? "bad" : "good"}`}>
        {refusal ? `The activation would be refused: ${refusal}` : "The activation would succeed."}
      </p>
      <Facts
        items={[
          ["Copy", `${bytes(report.databaseBytes)} at index ${count(report.index)}`],
          ["init", report.initRuns ? duration(report.initUs) : "does not run"],
          ["Fuel", count(report.fuel)],
          ["SQL steps", count(report.sqlSteps)],
        ]}
      />
      <Table
        label="Changes of the schema"
        rows={report.schemaChanges}
        empty="The schema stays the same."
        columns={[
          [
            "Schema",
            ({ change, kind }) => (
              <Badge tone={change === "dropped" ? "bad" : change === "created" ? "good" : "warn"}>
                {kind} {change}
              </Badge>
            ),
          ],
          [
            "Definition",
            ({ name, before, after }) => (
              <Payload
                line={name}
                whole={() =>
                  [before && `-- before\n${before}`, after && `-- after\n${after}`].filter(Boolean).join("\n")
                }
              />
            ),
            "wide",
          ],
        ]}
      />
      {report.tableChanges.length > 0 && (
        <Table
          label="Changes of rows"
          rows={report.tableChanges}
          columns={[
            ["Table", (change) => <code>{change.table}</code>],
            ["Inserted", (change) => count(change.inserted), "number"],
            ["Updated", (change) => count(change.updated), "number"],
            ["Deleted", (change) => count(change.deleted), "number"],
          ]}
        />
      )}
      {report.valueChanges.length > 0 && (
        <Table
          label="Changes of values"
          rows={report.valueChanges}
          columns={[
            ["Column", ({ table, column }) => <code>{`${table}.${column}`}</code>],
            ["Values", (change) => count(change.count), "number"],
            ["Example", ({ example }) => example && `${example.before} to ${example.after} at ${example.key}`, "wide"],
          ]}
        />
      )}
    </>
  );
}

const COSTS: [string, (cost: RehearsalCost) => string][] = [
  ["Replies", (cost) => count(cost.replies)],
  ["Rejections", (cost) => count(cost.rejections)],
  ["Traps", (cost) => count(cost.traps)],
  ["Exceeded limits", (cost) => count(cost.exhausted)],
  ["Fuel", (cost) => count(cost.fuel)],
  ["SQL steps", (cost) => count(cost.sqlSteps)],
  ["Time", (cost) => duration(cost.timeNs / 1000n)],
];

function DifferenceOf({ difference, candidate }: { difference: Difference; candidate: Service }) {
  const { index, method, payload, before, after } = difference;
  const original = useMemo(() => new Service(difference.service), [difference]);
  const answer = (service: Service, given?: RehearsedAnswer) =>
    given?.code ? `rejected: ${given.message}` : given && service.show(service.method(method)?.output, given.reply);
  const whole = () =>
    `request    ${original.show(original.method(method)?.input, payload)}\noriginal   ${answer(original, before)}\ncandidate  ${answer(candidate, after)}`;
  return <Payload line={`${count(index)} ${method}`} whole={whole} />;
}

export function Rehearsal({ rehearsed }: { rehearsed?: Rehearsed }) {
  const { report, progress, differences = [] } = rehearsed ?? {};
  const candidate = useMemo(() => new Service(report?.activation?.service), [report]);
  if (!rehearsed)
    return <Empty>Replays the newest writes with this module, on a copy, and compares the answers.</Empty>;
  if (!report) {
    return (
      <Empty>
        {sentence(progress?.stage ?? "sending")}…{" "}
        <progress aria-label="Rehearsal" value={progress?.total ? Number(progress.done) / Number(progress.total) : 0} />
      </Empty>
    );
  }
  const { commands, differing, activation, before, after } = report;
  if (activation?.refused) return <p class="notice bad">The activation would be refused: {activation.refused}</p>;
  return (
    <>
      <p class={`notice ${differing || !commands ? "warn" : "good"}`}>
        {!commands
          ? "There are no writes to replay."
          : differing
            ? `Different answers: ${count(differing)} of ${counted(commands, "write")}.`
            : `The same answers for ${counted(commands, "write")}.`}
      </p>
      {report.notes.map((note) => (
        <p class="muted">{sentence(note)}</p>
      ))}
      {before && after && (
        <Table
          label="Costs"
          rows={COSTS}
          columns={[
            ["Total", ([label]) => label],
            ["Original", ([, show]) => show(before), "number"],
            ["Candidate", ([, show]) => show(after), "number"],
          ]}
        />
      )}
      {differing > 0 && (
        <Table
          label="Differences"
          rows={differences.slice(0, DIFFERENCES_MAX)}
          columns={[
            [
              "The first differences",
              (difference) => <DifferenceOf difference={difference} candidate={candidate} />,
              "wide",
            ],
          ]}
        />
      )}
    </>
  );
}
