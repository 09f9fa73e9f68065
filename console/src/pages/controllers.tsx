// The background jobs of all hosts, on the page of the cluster.

import type { ControllerStatus, HostStatus } from "../../generated/telegraft/v1/telegraft_pb";
import { count, time } from "../format";
import { Badge, Card, Table } from "../parts";

type ControllerOnHost = { hostId: bigint; status: ControllerStatus };
type Row = { name: string; scope: string; hosts: ControllerOnHost[] };

const SCOPES: Record<string, string> = { host: "each host", machine_leader: "machines' leaders", cluster: "one host" };

const isFailing = ({ hosts }: Row) => hosts.some(({ status }) => status.failingSubjects);

/** One row for each controller, the failing ones first. */
function rowsOf(hosts: HostStatus[]): Row[] {
  const rows = new Map<string, Row>();
  for (const { hostId, controllers } of hosts) {
    for (const status of controllers) {
      const row = rows.get(status.name) ?? { name: status.name, scope: status.scope, hosts: [] };
      row.hosts.push({ hostId, status });
      rows.set(status.name, row);
    }
  }
  return [...rows.values()].sort(
    (one, other) => Number(isFailing(other)) - Number(isFailing(one)) || one.name.localeCompare(other.name),
  );
}

function State({ hosts }: Row) {
  const failing = hosts.filter(({ status }) => status.failingSubjects).map(({ hostId }) => hostId);
  if (!failing.length) return <Badge tone="good">ok</Badge>;
  return <Badge tone="warn">{`failing on ${failing.join(", ")}`}</Badge>;
}

function place({ scope, hosts }: Row) {
  const owner = scope === "cluster" && hosts.find(({ status }) => status.active);
  return owner ? `host ${owner.hostId}` : (SCOPES[scope] ?? scope);
}

const newest = ({ hosts }: Row, field: "lastSuccessUs" | "lastErrorUs") =>
  hosts.reduce((best, one) => (one.status[field] > best.status[field] ? one : best));

function lastError(row: Row) {
  const { hostId, status } = newest(row, "lastErrorUs");
  return status.lastErrorUs ? `${time(status.lastErrorUs)} on host ${hostId}: ${status.lastError}` : "";
}

const total = ({ hosts }: Row, field: "succeededSteps" | "failedSteps") =>
  count(hosts.reduce((sum, { status }) => sum + status[field], 0n));

export function Controllers({ hosts }: { hosts: HostStatus[] }) {
  const rows = rowsOf(hosts);
  if (!rows.length) return null;
  return (
    <Card title="Background work" flush>
      <Table
        label="List of controllers"
        rows={rows}
        id={({ name }) => name}
        columns={[
          ["Controller", ({ name }) => <code>{name}</code>],
          ["Runs on", place],
          ["State", (row) => <State {...row} />],
          ["Successes", (row) => total(row, "succeededSteps"), "number"],
          ["Failures", (row) => total(row, "failedSteps"), "number"],
          ["Last success", (row) => time(newest(row, "lastSuccessUs").status.lastSuccessUs) || "–"],
          ["Last error", lastError, "wide"],
        ]}
      />
    </Card>
  );
}
