// A machine's events, as they are committed.

import { fromBinary } from "@bufbuild/protobuf";
import { useEffect, useState } from "preact/hooks";

import { Events, RowChange_Kind, RowChangeSchema, type Event } from "../../generated/telegraft/v1/events_pb";
import type { SqlValue } from "../../generated/telegraft/v1/telegraft_pb";
import { useActive, type Service } from "../descriptors";
import { EVENTS_MAX, useFeed, type Watched } from "../feed";
import { brief, bytes, duration, textOrHex, time } from "../format";
import { Badge, Card, Failure, Field, Heading, Payload, Table, Tiles, submitted } from "../parts";
import { textOf } from "../rows";
import { ask } from "../session";
import { useLoad } from "../store";

/** The page begins with the events of this many entries. */
const RECENT_ENTRIES = 100n;

function rowChange(payload: Uint8Array, indent?: number) {
  try {
    const change = fromBinary(RowChangeSchema, payload);
    const row = (values: SqlValue[]) =>
      values.length
        ? Object.fromEntries(values.map((value, place) => [change.columns[place], textOf(value) ?? null]))
        : undefined;
    return JSON.stringify(
      { kind: RowChange_Kind[change.kind]?.toLowerCase(), old: row(change.old), new: row(change.new) },
      null,
      indent,
    );
  } catch {
    return textOrHex(payload);
  }
}

/** The topic of an event for a streaming method begins with the method's name. */
export function showEvent(
  service: Service | undefined,
  { topic, payload }: Pick<Event, "topic" | "payload">,
  indent?: number,
) {
  if (topic.startsWith("changes/")) return rowChange(payload, indent);
  return service?.show(service.method(topic.split("/", 2).join("/"))?.output, payload, indent) ?? "";
}

export function EventsPage({ machine }: { machine: string }) {
  const service = useActive(machine).value?.service;
  const { value: window, error } = useLoad(() => ask(Events.method.settings, { machine }), [machine], 3000);
  const [request, setRequest] = useState<Watched | undefined>(undefined);
  const feed = useFeed(request);
  function start(prefix = "", after = "") {
    if (!window) return;
    // The oldest events of a full window are about to leave it.
    const recent = window.index - RECENT_ENTRIES;
    setRequest({
      machine,
      prefixes: prefix ? [prefix] : [],
      after: after || (recent > parseInt(window.oldest) ? String(recent) : window.oldest),
    });
  }
  useEffect(start, [!window]);
  const isLive = request && !feed.error;
  return (
    <>
      <Heading title="Events" about={`What the module of ${machine} emits, as it is committed.`} />
      <Failure error={error ?? feed.error} />
      <Tiles
        items={[
          ["Kept", window && `${bytes(window.bytesUsed)} of ${bytes(window.eventsBytes)}`],
          ["Kept for", window && duration(window.eventsAgeUs)],
          ["Oldest position", window?.oldest],
          ["Tables with a row feed", window && (window.tables.join(", ") || "none")],
        ]}
      />
      <Card
        title={`The newest ${EVENTS_MAX}`}
        flush
        tools={
          <form class="row" onSubmit={submitted(({ prefix, after }) => start(prefix, after))}>
            <Badge tone={isLive ? "good" : "plain"}>{isLive ? "live" : "stopped"}</Badge>
            <Field label="Topic prefix">
              <input name="prefix" placeholder="all topics" />
            </Field>
            <Field label="After">
              <input name="after" class="small" placeholder="position" pattern="\d+(\.\d+)?(@.+)?" />
            </Field>
            <button>Follow</button>
            <button type="button" disabled={!isLive} onClick={() => setRequest(undefined)}>
              Stop
            </button>
          </form>
        }
      >
        <Table
          label="List of events"
          rows={feed.events}
          id={(event) => event.position}
          empty={feed.position ? `No events up to position ${feed.position}.` : "No events."}
          columns={[
            ["Position", (event) => event.position, "number"],
            ["Time", (event) => time(event.timeUs)],
            [
              "Topic",
              (event) => (
                <code class="topic" title={event.topic}>
                  {brief(event.topic)}
                </code>
              ),
            ],
            [
              "Payload",
              (event) => <Payload line={showEvent(service, event)} whole={() => showEvent(service, event, 2)} />,
              "wide",
            ],
          ]}
        />
      </Card>
    </>
  );
}
