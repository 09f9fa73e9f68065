// All machines: search, create, drop. Only the names are loaded for all; the hosts are asked about those that are shown.

import { useMemo, useState } from "preact/hooks";

import { Machines, Severity, type MachineInfo } from "../../generated/telegraft/v1/telegraft_pb";
import { KindBadge, mergeConditions } from "../conditions";
import { announce, confirm } from "../dialogs";
import { bytes, count, counted, named } from "../format";
import { leaderOf, listHosts, replicasOf } from "../hosts";
import { Badge, Card, Failure, Field, Heading, Table } from "../parts";
import { Link, go, route } from "../route";
import { ask, change } from "../session";
import { useLoad } from "../store";

const ROWS = 25;

async function listAll() {
  const all: MachineInfo[] = [];
  let pageToken = "";
  do {
    const page = await ask(Machines.method.list, { limit: 1000, pageToken });
    all.push(...page.machines);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return all;
}

function create(done: (name: string) => void) {
  confirm({
    title: "Create a machine",
    verb: "Create",
    body: (
      <>
        <Field label="Name" hint="lowercase letters, digits and - _ . /">
          <input name="name" required maxLength={128} autocomplete="off" />
        </Field>
        <Field label="Replicas">
          <select name="replicas">
            {[3, 1, 5].map((number) => (
              <option>{number}</option>
            ))}
          </select>
        </Field>
        <Field label="Take the module and the limits from" hint="optional">
          <input name="from" placeholder="main" autocomplete="off" />
        </Field>
      </>
    ),
    async action({ name, replicas, from }) {
      await change(Machines.method.create, { name, replicas: Number(replicas), from });
      announce(`The machine ${name} was created.`);
      done(name);
    },
  });
}

function drop(name: string, done: () => void) {
  confirm({
    title: `Drop ${name}?`,
    verb: "Drop permanently",
    danger: true,
    body: (
      <>
        <p>This removes the machine and all of its data from every host. It cannot be undone.</p>
        <Field label="Type its name to confirm">
          <input name="typed" required autocomplete="off" />
        </Field>
      </>
    ),
    async action({ typed }) {
      if (typed !== name) throw new Error(`The name is ${name}.`);
      await change(Machines.method.drop, { name });
      announce(`The machine ${name} was dropped.`);
      if (route.value.machine === name) go("machines", "main");
      done();
    },
  });
}

export function MachinesPage() {
  const all = useLoad(listAll, [], 10_000);
  const [[search, wanted], setView] = useState(["", 0] as [string, number]);
  const found = useMemo(() => {
    const words = search.toLowerCase().split(/\s+/);
    return all.value?.filter(({ name }) => words.every((word) => name.includes(word)));
  }, [all.value, search]);
  const total = found?.length ?? 0;
  const first = Math.min(wanted, Math.max(0, Math.ceil(total / ROWS) - 1)) * ROWS;
  const shown = found?.slice(first, first + ROWS);
  const names = shown?.map(({ name }) => name) ?? [];
  const replicas = useLoad(async () => (names.length ? replicasOf(await listHosts(), names) : []), names, 2000).value;
  const rows = shown?.map((info) => {
    const own = replicas?.filter(({ status }) => status.machine === info.name) ?? [];
    const leader = leaderOf(own);
    return { info, own, leader, best: leader ?? own.at(0) };
  });
  function state({ info, own, leader }: NonNullable<typeof rows>[number]) {
    if (!own.length) return replicas ? <Badge>unknown</Badge> : "";
    const worst = mergeConditions(
      own.map(({ host }) => host),
      info.name,
    ).at(0)?.condition;
    if (worst && worst.severity > Severity.INFO) return <KindBadge condition={worst} />;
    // A short election is no condition.
    if (!own.some(({ status }) => status.leaderId)) return <Badge>no leader</Badge>;
    return leader?.activity.quiescent ? <Badge>idle</Badge> : <Badge tone="good">running</Badge>;
  }
  const created = (name: string) => {
    setView([total >= ROWS || search ? name : "", 0]);
    all.reload();
  };
  return (
    <>
      <Heading title="Machines" about="Each machine is a module with its own database and log.">
        <button class="primary" onClick={() => create(created)}>
          Create a machine
        </button>
      </Heading>
      <Failure error={all.error} />
      <Card
        title={all.value ? `${search ? `${count(total)} of ` : ""}${counted(all.value.length, "machine")}` : "Machines"}
        flush
        tools={
          <>
            <input
              type="search"
              aria-label="Search by name"
              placeholder="Search by name"
              value={search}
              onInput={(event) => setView([event.currentTarget.value, 0])}
            />
            <span class="muted range">{total ? `${count(first + 1)}–${count(first + names.length)}` : ""}</span>
            <button disabled={first === 0} onClick={() => setView([search, first / ROWS - 1])}>
              Previous
            </button>
            <button disabled={first + ROWS >= total} onClick={() => setView([search, first / ROWS + 1])}>
              Next
            </button>
          </>
        }
      >
        <div class="even">
          <Table
            label="List of machines"
            rows={rows}
            id={({ info }) => info.group}
            empty="No machine has such a name."
            columns={[
              [
                "Name",
                ({ info }) => (
                  <Link page="machine" machine={info.name}>
                    {info.name}
                  </Link>
                ),
              ],
              ["State", state],
              [
                "Module",
                ({ best }) =>
                  best && (best.status.module ? named(best.status.module) : <span class="muted">none</span>),
              ],
              ["Leader", ({ best }) => (best?.status.leaderId ? `Host ${best.status.leaderId}` : "")],
              ["Voters", ({ info }) => info.voters.join(", ")],
              ["Size", ({ best }) => best && bytes(best.activity.databaseBytes), "number"],
              [
                "Size limit",
                ({ best }) => (best?.activity.databaseBytesMax ? bytes(best.activity.databaseBytesMax) : ""),
                "number",
              ],
              [
                "Actions",
                ({ info }) =>
                  info.name !== "main" && (
                    <button aria-label={`Drop ${info.name}`} onClick={() => drop(info.name, all.reload)}>
                      Drop
                    </button>
                  ),
                "actions",
              ],
            ]}
          />
        </div>
      </Card>
    </>
  );
}
