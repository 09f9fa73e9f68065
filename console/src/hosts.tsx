// What all hosts say about themselves. Nothing of it is replicated, so the page asks each one.

import { Monitor } from "../generated/telegraft/v1/monitor_pb";
import { Cluster, Role, type HostInfo, type MachineStatus } from "../generated/telegraft/v1/telegraft_pb";
import { Badge } from "./parts";
import { ask, askAt, host } from "./session";

export type Member = HostInfo & { address: string };

/** The cluster's hosts, each with the address under which this page reaches it. */
export async function listHosts(): Promise<Member[]> {
  const { hosts } = await ask(Cluster.method.hosts, {});
  const { address } = host.value;
  // The page may reach its own host under another address, such as that of a tunnel.
  const isListed = hosts.some((one) => one.clientAddress === address);
  const own = isListed ? undefined : await askAt(address, Monitor.method.replicas, {}).catch(() => undefined);
  return hosts.map((one) => ({ ...one, address: one.hostId === own?.status?.hostId ? address : one.clientAddress }));
}

export const orNothing = <T,>(reply: Promise<T>) => reply.catch(() => undefined);

/** The replicas of some machines on every host that answers. */
export async function replicasOf(hosts: Member[], machines: string[]) {
  const lists = await Promise.all(
    hosts.map((one) => orNothing(askAt(one.address, Monitor.method.replicas, { machines }))),
  );
  return lists.flatMap(
    (list) =>
      list?.status?.machines.map((status, place) => ({
        host: list.status!,
        hostId: list.status!.hostId,
        status,
        activity: list.activity[place],
      })) ?? [],
  );
}

/** The replica that leads. A former leader may not know of its successor yet. */
export function leaderOf<T extends { status?: MachineStatus }>(replicas: T[]): T | undefined {
  const term = Math.max(...replicas.map(({ status }) => Number(status?.term ?? 0)));
  return replicas.find(({ status }) => status?.role === Role.LEADER && Number(status.term) === term);
}

/** The committed entries that a replica has not applied. */
export function lagOf(status: MachineStatus, all: { status?: MachineStatus }[]) {
  return Math.max(0, ...all.map((other) => Number((other.status?.commitIndex ?? 0n) - status.appliedIndex)));
}

export function RoleBadge({ status }: { status: MachineStatus }) {
  if (status.halted) return <Badge tone="bad">halted</Badge>;
  const tone = status.role === Role.LEADER ? "accent" : status.role === Role.CANDIDATE ? "warn" : "plain";
  return <Badge tone={tone}>{Role[status.role]?.toLowerCase()}</Badge>;
}
