// One machine: its replicas and its limits.

import { Cluster, Machines, Role } from "../../generated/telegraft/v1/telegraft_pb";
import { Conditions, mergeConditions } from "../conditions";
import { announce, confirm } from "../dialogs";
import { bytes, count, named } from "../format";
import { RoleBadge, lagOf, leaderOf, listHosts, replicasOf } from "../hosts";
import { Card, Failure, Field, Heading, Table, Tiles } from "../parts";
import { ask, change } from "../session";
import { useLoad } from "../store";

export const LIMITS = [
  ["databaseBytes", "Size of the data", bytes],
  ["moduleBytes", "Size of a module", bytes],
  ["fuel", "Fuel of a call", count],
  ["memoryBytes", "Memory of an instance", bytes],
  ["sqlSteps", "SQL steps of a call", count],
  ["rows", "Rows of a result", count],
  ["resultBytes", "Size of a result", bytes],
  ["valueBytes", "Size of a value", bytes],
  ["replyBytes", "Size of a reply", bytes],
] as const;

export function MachinePage({ machine }: { machine: string }) {
  const replicas = useLoad(async () => replicasOf(await listHosts(), [machine]), [machine], 1000);
  const limits = useLoad(() => ask(Machines.method.limits, { machine }), [machine], 5000);
  const [all, known] = [replicas.value ?? [], limits.value];
  const best = leaderOf(all) ?? all.at(0);

  const transfer = (to: bigint) =>
    confirm({
      title: `Make host ${to} the leader?`,
      verb: "Transfer",
      body: <p>Writes to {machine} wait for a moment while the leadership moves.</p>,
      action: () =>
        change(Cluster.method.transferLeader, { machine, to }).then(() => announce(`Host ${to} leads ${machine}.`)),
    });
  const edit = ([key, label, show]: (typeof LIMITS)[number]) =>
    confirm({
      title: `Change a limit of ${machine}`,
      verb: "Set the limit",
      body: (
        <Field label={label} hint={show === bytes ? "in bytes" : ""}>
          <input
            name="value"
            type="number"
            required
            min="1"
            max={String(known!.max![key])}
            defaultValue={String(known!.limits![key])}
          />
        </Field>
      ),
      action: ({ value }) =>
        change(Machines.method.setLimits, { machine, limits: { [key]: BigInt(Number(value)) } }).then(limits.reload),
    });

  return (
    <>
      <Heading title={machine} about="The machine's replicas and limits." />
      <Failure error={limits.error ?? replicas.error} />
      <Tiles
        items={[
          ["Module", best && (best.status.module ? named(best.status.module) : "none")],
          ["Leader", best && (best.status.leaderId ? `Host ${best.status.leaderId}` : "none")],
          ["Commit index", best && count(best.status.commitIndex)],
          ["Size of the data", known && bytes(known.databaseBytesUsed)],
        ]}
      />
      <Conditions
        rows={mergeConditions(
          all.map(({ host }) => host),
          machine,
        )}
      />
      <Card title="Replicas" flush>
        <Table
          label="List of replicas"
          rows={replicas.value}
          id={({ hostId }) => hostId}
          empty="No host that this page reaches has a replica."
          columns={[
            ["Host", ({ hostId }) => <strong>Host {String(hostId)}</strong>],
            ["Role", ({ status }) => <RoleBadge status={status} />],
            ["Term", ({ status }) => count(status.term), "number"],
            ["Applied", ({ status }) => count(status.appliedIndex), "number"],
            ["Lag", ({ status }) => count(lagOf(status, all)), "number"],
            ["Verified up to", ({ status }) => count(status.verifiedIndex), "number"],
            ["Effect digest", ({ status }) => <code>{status.effectDigest.slice(0, 12)}</code>],
            [
              "Actions",
              ({ hostId, status }) => (
                <button disabled={status.role !== Role.FOLLOWER} onClick={() => transfer(hostId)}>
                  Make leader
                </button>
              ),
              "actions",
            ],
          ]}
        />
      </Card>
      {replicas.value && (
        <Card title="Limits" flush>
          <Table
            label="List of limits"
            rows={known ? [...LIMITS] : limits.error ? [] : undefined}
            columns={[
              ["Limit", ([, label]) => label],
              ["Value", ([key, , show]) => <strong>{show(known!.limits![key])}</strong>, "number"],
              ["Default", ([key, , show]) => show(known!.default![key]), "number"],
              ["Maximum", ([key, , show]) => show(known!.max![key]), "number"],
              [
                "Actions",
                (limit) => (
                  <button aria-label={`Change: ${limit[1]}`} onClick={() => edit(limit)}>
                    Change
                  </button>
                ),
                "actions",
              ],
            ]}
          />
        </Card>
      )}
    </>
  );
}
