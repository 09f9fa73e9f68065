// What is wrong, the hosts, the links between them, their background work, and what changes while the page is open.

import { Monitor } from "../../generated/telegraft/v1/monitor_pb";
import { ChangeHost_Change, Cluster, HostState, type HostStatus } from "../../generated/telegraft/v1/telegraft_pb";
import { Conditions, mergeConditions } from "../conditions";
import { announce, confirm } from "../dialogs";
import { bytes, count, counted, duration, rounded, time } from "../format";
import { RoleBadge, lagOf, leaderOf, listHosts, orNothing, type Member } from "../hosts";
import { Badge, Card, Empty, Failure, Heading, Table, Tiles, type Tone } from "../parts";
import { askAt, change, members } from "../session";
import { useLoad } from "../store";
import { Controllers } from "./controllers";

const PAUSE_MS = 1000;
const CHANGES_MAX = 50;
const HOUR_US = 3_600_000_000n;

type Seen = Awaited<ReturnType<typeof look>>;
type Change = { timeUs: number; tone: Tone; text: string };
type View = { hosts: Seen[]; changes: Change[]; lead?: { hostId: bigint; term: bigint } };

async function look(
  member: Member,
  machine: string,
  before?: {
    activity?: { uptimeUs: bigint; writes: bigint; reads: bigint };
    sampledUs: bigint;
    elections: [bigint, bigint][];
  },
) {
  const [replicas, activity, links, sampled] = await Promise.all([
    orNothing(askAt(member.address, Monitor.method.replicas, { machines: [machine], overview: true })),
    orNothing(askAt(member.address, Monitor.method.activity, {})),
    orNothing(askAt(member.address, Cluster.method.hosts, {})),
    orNothing(askAt(member.address, Monitor.method.samples, { afterUs: before?.sampledUs })),
  ]);
  const sampledUs = sampled?.samples.at(-1)?.timeUs ?? before?.sampledUs ?? 0n;
  const news = sampled?.samples.map((sample): [bigint, bigint] => [sample.timeUs, sample.elections]) ?? [];
  const elections = [...(before?.elections ?? []), ...news].filter(
    ([timeUs, number]) => number && timeUs > sampledUs - HOUR_US,
  );
  const rate = (counter: "writes" | "reads") => {
    const earlier = before?.activity;
    if (!activity || !earlier || activity.uptimeUs <= earlier.uptimeUs) return 0;
    return (Number(activity[counter] - earlier[counter]) * 1e6) / Number(activity.uptimeUs - earlier.uptimeUs);
  };
  const own = replicas?.status;
  return {
    ...member,
    own,
    status: own?.machines[0],
    activity,
    links: links?.hosts,
    sampledUs,
    elections,
    writes: rate("writes"),
    reads: rate("reads"),
  };
}

function stateOf(host: Seen): [Tone, string] {
  if (host.state === HostState.INVITED) return ["plain", "invited"];
  if (!host.own && !host.connected) return ["bad", "down"];
  if (host.state === HostState.DRAINING) return ["warn", host.votes ? "draining" : "drained"];
  if (!host.own) return ["warn", "not reachable"];
  if (host.state === HostState.JOINING) return ["warn", "joining"];
  return host.activity?.notReady ? ["warn", "not ready"] : ["good", "up"];
}

async function load(machine: string, before?: View): Promise<View> {
  const earlier = (id: bigint) => before?.hosts.find((host) => host.hostId === id);
  const hosts = await Promise.all((await listHosts()).map((member) => look(member, machine, earlier(member.hostId))));
  const changes = [...(before?.changes ?? [])];
  const note = (tone: Tone, text: string) => changes.unshift({ timeUs: Date.now() * 1000, tone, text });
  for (const host of before ? hosts : []) {
    const [was, [tone, state]] = [earlier(host.hostId), stateOf(host)];
    if (!was || stateOf(was)[1] !== state) note(tone, `Host ${host.hostId} is ${state}`);
  }
  const leader = leaderOf(hosts);
  const lead = leader ? { hostId: leader.hostId, term: leader.status!.term } : before?.lead;
  if (lead && lead.term !== before?.lead?.term) {
    note(
      "accent",
      `Host ${lead.hostId} ${before?.lead ? "was elected leader of" : "leads"} ${machine} in term ${lead.term}`,
    );
  }
  return { hosts, lead, changes: changes.slice(0, CHANGES_MAX) };
}

function Links({ hosts }: { hosts: Seen[] }) {
  const placed = hosts.map((host, place) => {
    const angle = (2 * Math.PI * place) / hosts.length - Math.PI / (hosts.length === 2 ? 1 : 2);
    const radius = hosts.length === 1 ? 0 : 92;
    return { host, x: Math.cos(angle) * radius * 1.35, y: Math.sin(angle) * radius + (hosts.length === 3 ? 20 : 0) };
  });
  const hears = (one: Seen, other: Seen) => one.links?.find((link) => link.hostId === other.hostId)?.connected;
  const pairs = placed.flatMap((from, place) =>
    placed.slice(place + 1).map((to) => {
      const ends = [hears(from.host, to.host), hears(to.host, from.host)];
      return { from, to, isUp: ends.includes(true) && !ends.includes(false) };
    }),
  );
  const broken = pairs.filter((pair) => !pair.isUp).map(({ from, to }) => `${from.host.hostId} and ${to.host.hostId}`);
  const leader = leaderOf(hosts);
  return (
    <svg
      class="links"
      viewBox="-200 -125 400 250"
      role="img"
      aria-label={broken.length ? `No link between hosts ${broken.join(", ")}` : "All links are up"}
    >
      {pairs.map(({ from, to, isUp }) => (
        <line x1={from.x} y1={from.y} x2={to.x} y2={to.y} class={isUp ? "good" : "bad"} />
      ))}
      {placed.map(({ host, x, y }) => (
        <g transform={`translate(${x} ${y})`} class={host === leader ? "accent" : stateOf(host)[0]}>
          <circle r="29" />
          <text y="-1">{String(host.hostId)}</text>
          <text y="13" class="small">
            {host === leader ? "leader" : stateOf(host)[1].replace("not reachable", "unknown")}
          </text>
        </g>
      ))}
    </svg>
  );
}

function drainOrResume(host: Seen) {
  const isDrained = host.state === HostState.DRAINING;
  const verb = isDrained ? "Resume" : "Drain";
  const text = isDrained
    ? "The host may vote and lead again."
    : "Its votes and leaderships move to other hosts. It stays a member, and serves clients.";
  const action = async () => {
    await change(Cluster.method.changeHost, {
      hostId: host.hostId,
      change: isDrained ? ChangeHost_Change.RESUME : ChangeHost_Change.DRAIN,
    });
    announce(`Host ${host.hostId} ${isDrained ? "resumes" : "is being drained"}.`);
  };
  return (
    <button onClick={() => confirm({ title: `${verb} host ${host.hostId}?`, verb, body: <p>{text}</p>, action })}>
      {verb}
    </button>
  );
}

/** How many more failures the cluster can take, by the host that sees the fewest. */
function marginOf(hosts: HostStatus[]) {
  const margins = hosts.flatMap(({ margin }) => margin ?? []);
  margins.sort((one, other) => other.machinesWithoutMajority - one.machinesWithoutMajority || one.hosts - other.hosts);
  const least = margins.at(0);
  if (!least) return undefined;
  const zones = margins.flatMap((margin) => margin.zones ?? []);
  const further = least.weakestCount - least.weakestMachines.length;
  const weakest = least.weakestMachines.join(", ") + (further > 0 ? ` and ${count(further)} more` : "");
  const zonesText = zones.length ? ` or ${counted(Math.min(...zones), "zone")}` : "";
  return {
    failures: counted(least.hosts, "host") + zonesText,
    weakest: `${least.machinesWithoutMajority ? "No majority" : "Least margin"}: ${weakest}`,
  };
}

/** Why the page lacks the conditions of a host that runs. */
function whyUnseen(host: Seen) {
  const why = members.includes(host.clientAddress)
    ? "it is connected to the cluster, but this browser gets no answer from its client address"
    : "it has joined after this page was loaded: reload the page to see it";
  return `Host ${host.hostId}: ${why}`;
}

export function ClusterPage({ machine }: { machine: string }) {
  const { value: view, error } = useLoad<View>((before) => load(machine, before), [machine], PAUSE_MS);
  const hosts = view?.hosts ?? [];
  const statuses = hosts.flatMap((host) => host.own ?? []);
  const own = statuses.at(0);
  const margin = marginOf(statuses);
  const omittedCounts = statuses.flatMap(({ conditions }) => Object.values(conditions?.omitted ?? {}));
  const total = (of: (host: Seen) => number, show: (sum: number) => string) =>
    hosts.some((host) => host.activity) ? show(hosts.reduce((sum, host) => sum + of(host), 0)) : undefined;
  return (
    <>
      <Heading
        title="Cluster"
        about={
          own
            ? `${own.cluster} · Telegraft ${own.version} · roles and terms are those of the machine ${machine}`
            : "Loading…"
        }
      />
      <Failure error={error} />
      <Tiles
        items={[
          ["Hosts up", view && `${hosts.filter((host) => host.own || host.connected).length} of ${hosts.length}`],
          ["Can still lose", margin?.failures],
          ["Machines with a leader", total((host) => Number(host.activity?.machinesLeading ?? 0), count)],
          ["Writes per second", total((host) => host.writes, rounded)],
          ["Reads per second", total((host) => host.reads, rounded)],
          [
            "Elections in the last hour",
            total((host) => host.elections.reduce((sum, [, number]) => sum + Number(number), 0), count),
          ],
        ]}
      />
      <Conditions rows={mergeConditions(statuses)} omitted={omittedCounts.reduce((sum, one) => sum + Number(one), 0)} />
      <Card title="Hosts" flush tools={<span class="muted">{margin?.weakest}</span>}>
        <Table
          label="List of hosts"
          rows={view?.hosts}
          id={(host) => host.hostId}
          columns={[
            [
              "Host",
              (host) => (
                <>
                  <strong>Host {String(host.hostId)}</strong>{" "}
                  <span class="muted">
                    {host.clientAddress} {host.zone}
                  </span>
                </>
              ),
            ],
            [
              "State",
              (host) => (
                <>
                  <Badge tone={stateOf(host)[0]}>{stateOf(host)[1]}</Badge>{" "}
                  {stateOf(host)[1] === "draining" && `${counted(host.votes, "vote")} left`}
                </>
              ),
            ],
            ["Role", ({ status }) => (status ? <RoleBadge status={status} /> : "–")],
            ["Term", ({ status }) => (status ? count(status.term) : "–"), "number"],
            ["Applied", ({ status }) => (status ? count(status.appliedIndex) : "–"), "number"],
            ["Lag", ({ status }) => (status ? count(lagOf(status, hosts)) : "–"), "number"],
            [
              "Leads",
              ({ activity }) =>
                activity ? `${count(activity.machinesLeading)} of ${count(activity.machinesRunning)}` : "–",
              "number",
            ],
            ["Memory", ({ activity }) => (activity ? bytes(activity.residentBytes) : "–"), "number"],
            ["Disk free", ({ own }) => (own ? bytes(own.diskFreeBytes) : "–"), "number"],
            ["Uptime", ({ own }) => (own ? duration((own.uptimeMs / 1000n) * 1_000_000n) : "–"), "number"],
            ["Actions", drainOrResume, "actions"],
          ]}
        />
      </Card>
      {view && (
        <div class="columns">
          <Card title="Links">
            <Links hosts={hosts} />
          </Card>
          <Card title="Changes since this page was opened" flush>
            <div class="feed" tabIndex={0} role="log" aria-label="Changes">
              {view.changes.map(({ timeUs, tone, text }) => (
                <p key={`${timeUs} ${text}`}>
                  <time>{time(timeUs)}</time>
                  <span class={`dot ${tone}`} />
                  {text}
                </p>
              ))}
              {!view.changes.length && <Empty>Elections, failures and drains appear here.</Empty>}
            </div>
          </Card>
        </div>
      )}
      {hosts
        .filter((host) => !host.own && host.connected)
        .map((host) => (
          <p class="notice warn">{whyUnseen(host)}</p>
        ))}
      <Controllers hosts={statuses} />
    </>
  );
}
