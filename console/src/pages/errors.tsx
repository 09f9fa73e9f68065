// The newest errors of some machines, from the journals of all hosts. What every replica has is shown once.

import {
  LogLine_Source as Source,
  Monitor,
  type JournalCursor,
  type JournalItem,
} from "../../generated/telegraft/v1/monitor_pb";
import { time } from "../format";
import { listHosts, type Member } from "../hosts";
import { Level, Outcome } from "../outcomes";
import { Card, Failure, Payload, Table } from "../parts";
import { Link } from "../route";
import { askAt } from "../session";
import { useLoad } from "../store";

const SHOWN_MAX = 50;
/** Pages of one host in one round: twice as many as it keeps. */
const PAGES_MAX = 40;
/** The names and prefixes that a host takes in one request. */
const SELECTORS_MAX = 256;

interface Found {
  items: JournalItem[];
  cursors: Map<bigint, JournalCursor | undefined>;
  /** Why hosts are missing. */
  gaps: string[];
}

const isOfEntry = ({ item }: JournalItem) =>
  item.case === "line" ? item.value.source === Source.COMMAND : !item.value?.isRead;
const timeOf = ({ item }: JournalItem) => Number(item.value?.timeUs);

/** What the copies of an item on all replicas have in common. */
function keyOf(one: JournalItem) {
  const { group, item } = one;
  return [group, item.value?.index, item.case === "line" && item.value.position, isOfEntry(one) || timeOf(one)].join();
}

/** A host of an earlier release returns everything, and `*` also selects the machines of others. */
const isWanted = ({ machine, item }: JournalItem, machines: string[]) =>
  machines.some((one) => (one.endsWith("*") ? machine.startsWith(one.slice(0, -1)) : machine === one)) &&
  (item.case === "failure" || item.value?.level === "error" || item.value?.source === Source.CALL);

async function load(machines: string[], before?: Found): Promise<Found> {
  const items = new Map(before?.items.map((one) => [keyOf(one), one]));
  const [cursors, gaps] = [new Map(before?.cursors), [] as string[]];
  async function read({ hostId, address }: Member) {
    for (let pages = 0; pages < PAGES_MAX; pages++) {
      const page = await askAt(address, Monitor.method.journal, {
        cursor: cursors.get(hostId),
        machines: machines.length > SELECTORS_MAX ? ["*"] : machines,
        onlyErrors: true,
      });
      cursors.set(hostId, page.cursor);
      for (const one of page.items) if (isWanted(one, machines) && !items.has(keyOf(one))) items.set(keyOf(one), one);
      if (!page.more) return;
    }
  }
  const hosts = await listHosts();
  await Promise.all(hosts.map((one) => read(one).catch((error) => gaps.push(`Host ${one.hostId}: ${error.message}`))));
  return {
    items: [...items.values()].sort((a, b) => timeOf(b) - timeOf(a)).slice(0, SHOWN_MAX),
    cursors,
    gaps: gaps.sort(),
  };
}

function textOf({ item }: JournalItem) {
  const text = item.case === "line" ? item.value.text : `${item.value?.method}: ${item.value?.outcome?.message}`;
  return <Payload line={text} whole={() => text} />;
}

export function RecentErrors({ machines }: { machines: string[] }) {
  const { value, error } = useLoad<Found>((before) => load(machines, before), machines, 2000);
  return (
    <>
      <Failure error={error} />
      {value?.gaps.map((gap) => (
        <p class="notice warn">Errors may be missing. {gap}</p>
      ))}
      <Card title="Recent errors" tools={<span class="muted">Failed calls need the permission sql</span>} flush>
        <Table
          label="List of errors"
          rows={value?.items ?? (error ? [] : undefined)}
          id={keyOf}
          empty="The hosts remember no errors."
          columns={[
            ["Time", (one) => time(timeOf(one))],
            [
              "Machine",
              ({ machine }) => (
                <Link page="machine" machine={machine}>
                  {machine}
                </Link>
              ),
            ],
            [
              "Entry",
              (one) =>
                isOfEntry(one) && (
                  <Link page="log" machine={one.machine} entry={one.item.value?.index}>
                    {String(one.item.value?.index)}
                  </Link>
                ),
              "number",
            ],
            [
              "Kind",
              ({ item }) =>
                item.case === "line" ? (
                  <Level line={item.value} />
                ) : (
                  item.value?.outcome && <Outcome outcome={item.value.outcome} />
                ),
            ],
            ["Message", textOf, "wide"],
          ]}
        />
      </Card>
    </>
  );
}
