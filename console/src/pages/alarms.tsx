// The alarms that a machine's module has set.

import { useState } from "preact/hooks";

import { Alarms, type Alarm } from "../../generated/telegraft/v1/events_pb";
import { confirm } from "../dialogs";
import { count, duration, textOrHex, time } from "../format";
import { Badge, Card, Choice, Failure, Heading, Payload, Table, Tiles } from "../parts";
import { ask, change } from "../session";
import { useLoad } from "../store";

function due({ dueUs, failures }: Alarm) {
  if (!dueUs) return <Badge tone="bad">parked</Badge>;
  const seconds = Math.round((Number(dueUs) / 1000 - Date.now()) / 1000);
  return <Badge tone={failures ? "warn" : "plain"}>{seconds > 0 ? `in ${duration(seconds * 1e6)}` : "now"}</Badge>;
}

export function AlarmsPage({ machine }: { machine: string }) {
  const [onlyParked, setOnlyParked] = useState(false);
  // The tokens of the pages up to the one that is shown.
  const [tokens, setTokens] = useState<string[]>([]);
  const pageToken = tokens.at(-1) ?? "";
  const {
    value: list,
    error,
    reload,
  } = useLoad(
    () => ask(Alarms.method.list, { machine, limit: 50, pageToken, onlyParked }),
    [machine, pageToken, onlyParked],
    1000,
  );
  const act = (name: string, cancel: boolean) =>
    confirm({
      title: cancel ? "Remove this alarm?" : "Retry this alarm?",
      verb: cancel ? "Remove" : "Retry",
      danger: cancel,
      body: (
        <p>
          <code>{name}</code> {cancel ? "never fires, and the module is not told." : "is due at once."}
        </p>
      ),
      action: () => change(Alarms.method.change, { machine, name, cancel }).then(reload),
    });
  function filter(parked: boolean) {
    setOnlyParked(parked);
    setTokens([]);
  }
  return (
    <>
      <Heading title="Alarms" about={`The times at which the module of ${machine} has chosen to act.`} />
      <Failure error={error} />
      <Tiles
        items={[
          ["Pending", list && count(list.count - list.parked)],
          ["Parked after failures", list && count(list.parked)],
        ]}
      />
      <Card
        title="The earliest first"
        flush
        tools={
          <>
            <Choice
              label="Which alarms"
              value={onlyParked}
              options={[
                [false, "All"],
                [true, "Parked"],
              ]}
              onChange={filter}
            />
            <button disabled={!tokens.length} onClick={() => setTokens(tokens.slice(0, -1))}>
              Previous
            </button>
            <button disabled={!list?.nextPageToken} onClick={() => setTokens([...tokens, list!.nextPageToken])}>
              Next
            </button>
          </>
        }
      >
        <Table
          label="List of alarms"
          rows={list?.alarms ?? (error ? [] : undefined)}
          id={(alarm) => alarm.name}
          empty="No alarms."
          columns={[
            [
              "Name",
              (alarm) => (
                <code class="topic" title={alarm.name}>
                  {alarm.name}
                </code>
              ),
            ],
            ["Set for", (alarm) => time(alarm.atUs)],
            ["Due", due],
            ["Failures", (alarm) => alarm.failures, "number"],
            [
              "Payload and last failure",
              (alarm) => (
                <>
                  <Payload line={textOrHex(alarm.payload)} whole={() => textOrHex(alarm.payload)} />
                  {alarm.failure}
                </>
              ),
              "wide",
            ],
            [
              "Actions",
              ({ name, dueUs }) => (
                <>
                  {!dueUs && <button onClick={() => act(name, false)}>Retry</button>}{" "}
                  <button onClick={() => act(name, true)}>Remove</button>
                </>
              ),
              "actions",
            ],
          ]}
        />
      </Card>
    </>
  );
}
