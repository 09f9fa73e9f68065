// What the hosts report as wrong: the conditions that `telegraft status` and the alerts have too. The hosts judge, and
// this file only merges their lists.

import { create } from "@bufbuild/protobuf";

import { ConditionSchema, Severity, type Condition, type HostStatus } from "../generated/telegraft/v1/telegraft_pb";
import { count, counted, time } from "./format";
import { Badge, Card, Table, type Tone } from "./parts";
import { Link } from "./route";

const ROWS_MAX = 20;

/** One kind of condition for one subject, which several hosts may report. */
export type MergedCondition = {
  condition: Condition;
  sinceUs: bigint;
  hostsByMessage: Map<string, bigint[]>;
};

/** A host before 0.6.0 has only messages, of which some fail `telegraft status`. */
function conditionsOfEarlierRelease(host: HostStatus): Condition[] {
  const ofHost = host.alarms.map((message) => ({
    severity: Severity.WARNING,
    subjectType: "host",
    subject: String(host.hostId),
    message,
  }));
  const ofMachines = host.machines.flatMap(({ machine, halted, troubles, alarms }) => {
    const subject = { subjectType: "machine", subject: machine, machine };
    return [
      ...[halted, ...troubles].filter(Boolean).map((message) => ({ ...subject, severity: Severity.ERROR, message })),
      ...alarms.map((message) => ({ ...subject, severity: Severity.WARNING, message })),
    ];
  });
  return [...ofHost, ...ofMachines].map((fields) => create(ConditionSchema, fields));
}

/** The conditions of several hosts, the most severe first. With `machine`, only those about that machine. */
export function mergeConditions(hosts: HostStatus[], machine?: string): MergedCondition[] {
  const merged = new Map<string, MergedCondition>();
  for (const host of hosts) {
    for (const condition of host.conditions?.conditions ?? conditionsOfEarlierRelease(host)) {
      const { kind, severity, subjectType, subject, sinceUs, message } = condition;
      const isAboutMachine = condition.machine === machine || (subjectType === "machine" && subject === machine);
      if (machine !== undefined && !isAboutMachine) continue;
      const key = [kind, severity, subjectType, subject].join("\n");
      const row = merged.get(key) ?? { condition, sinceUs, hostsByMessage: new Map<string, bigint[]>() };
      if (sinceUs < row.sinceUs) row.sinceUs = sinceUs;
      row.hostsByMessage.set(message, [...(row.hostsByMessage.get(message) ?? []), host.hostId]);
      merged.set(key, row);
    }
  }
  return [...merged.values()].sort(
    ({ condition: one }, { condition: other }) =>
      other.severity - one.severity || one.kind.localeCompare(other.kind) || one.subject.localeCompare(other.subject),
  );
}

function toneOf(severity: Severity): Tone {
  if (severity >= Severity.ERROR) return "bad";
  return severity === Severity.WARNING ? "warn" : "plain";
}

const severityName = (severity: Severity) => Severity[severity]?.toLowerCase() ?? "unknown";

/** The kind of a condition, in the color of its severity. */
export const KindBadge = ({ condition }: { condition: Condition }) => (
  <Badge tone={toneOf(condition.severity)}>{condition.kind.replaceAll("_", " ") || "needs attention"}</Badge>
);

function Subject({ condition: { subjectType, subject } }: { condition: Condition }) {
  if (subjectType !== "machine") return <>{`${subjectType} ${subject}`.trim()}</>;
  return (
    <Link page="machine" machine={subject}>
      {subject}
    </Link>
  );
}

function Details({ condition: { kind, action, runbook }, hostsByMessage }: MergedCondition) {
  return (
    <>
      {[...hostsByMessage].map(([message, hostIds]) => (
        <p>{`${hostIds.length > 1 ? "Hosts" : "Host"} ${hostIds.join(", ")}: ${message}`}</p>
      ))}
      {kind && (
        <p class="muted">
          <code>{kind}</code>: {action} See {runbook}.
        </p>
      )}
    </>
  );
}

/** A card with the conditions, if there are any. `omitted` is the number of further ones that hosts have left out. */
export function Conditions({ rows, omitted = 0 }: { rows: MergedCondition[]; omitted?: number }) {
  if (!rows.length) return null;
  const shown = rows.slice(0, ROWS_MAX);
  const total = rows.length + omitted;
  const tools = total > shown.length ? `The first ${count(shown.length)} of ${counted(total, "condition")}` : "";
  return (
    <Card title="Conditions" flush tools={<span class="muted">{tools}</span>}>
      <Table
        label="List of conditions"
        rows={shown}
        id={({ condition }) => [condition.kind, condition.severity, condition.subjectType, condition.subject]}
        columns={[
          [
            "Severity",
            ({ condition: { severity } }) => <Badge tone={toneOf(severity)}>{severityName(severity)}</Badge>,
          ],
          ["Subject", ({ condition }) => <Subject condition={condition} />],
          ["Since", ({ sinceUs }) => time(sinceUs)],
          ["Details and action", (row) => <Details {...row} />, "wide"],
        ]}
      />
    </Card>
  );
}
