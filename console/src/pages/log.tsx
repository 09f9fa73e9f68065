// A machine's log, decoded by the descriptors of its active module.

import { useState } from "preact/hooks";

import { Monitor, type LogEntry } from "../../generated/telegraft/v1/monitor_pb";
import { useActive } from "../descriptors";
import { bytes, count, time } from "../format";
import { Badge, Card, Failure, Field, Heading, Payload, Table, submitted } from "../parts";
import { ask } from "../session";
import { useLoad } from "../store";

const ROWS = 50;

export function LogPage({ machine }: { machine: string }) {
  const active = useActive(machine).value;
  // 0 follows the newest entries.
  const [before, setBefore] = useState(0n);
  const { value: log, error } = useLoad(
    () => ask(Monitor.method.entries, { machine, before, limit: ROWS }),
    [machine, before],
    before ? undefined : 1000,
  );
  const [newest, oldest] = [log?.entries.at(0)?.index, log?.entries.at(-1)?.index];

  function content(entry: LogEntry) {
    if (entry.kind !== "write" || !active) return <span class="muted">{entry.detail}</span>;
    const show = (indent?: number) =>
      active.service.show(active.service.method(entry.method)?.input, entry.payload, indent);
    const notes = [
      entry.method,
      entry.clientId && `session ${entry.clientId}, request ${entry.requestId}`,
      entry.truncated && `only the first ${bytes(entry.payload.length)} are shown`,
      entry.index < (active.module?.activatedIndex ?? 0n) &&
        "written before the active module, whose descriptors may not fit",
    ];
    return (
      <Payload
        line={show() || "(empty)"}
        whole={() => [...notes.filter(Boolean).map((note) => `// ${note}`), show(2)].join("\n")}
      />
    );
  }
  const what = ({ kind, method }: LogEntry) =>
    kind === "write" ? (
      <strong>{method.split("/").pop()}</strong>
    ) : (
      <Badge tone={["activation", "rollback", "new-leader"].includes(kind) ? "accent" : "plain"}>
        {kind.replaceAll("-", " ")}
      </Badge>
    );

  return (
    <>
      <Heading
        title="Log"
        about={
          log
            ? `This host has the entries ${count(log.firstIndex)} to ${count(log.appliedIndex)} of ${machine}.`
            : `The entries of ${machine}.`
        }
      />
      <Failure error={error} />
      <Card
        title="Entries"
        flush
        tools={
          <>
            <form class="row" onSubmit={submitted(({ index }) => setBefore(BigInt(Number(index)) + 1n))}>
              <Field label="Go to index">
                <input class="small" name="index" type="number" min="1" required />
              </Field>
            </form>
            <button
              disabled={!before}
              onClick={() => setBefore(log && before + BigInt(ROWS) <= log.appliedIndex ? before + BigInt(ROWS) : 0n)}
            >
              Newer
            </button>
            <button disabled={!oldest || oldest <= log!.firstIndex} onClick={() => setBefore(oldest!)}>
              Older
            </button>
            <button onClick={() => setBefore(before ? 0n : (newest ?? 0n) + 1n)}>{before ? "Follow" : "Pause"}</button>
          </>
        }
      >
        <Table
          label="List of entries"
          rows={log?.entries ?? (error ? [] : undefined)}
          id={(entry) => entry.index}
          empty={log && "The log does not have these entries any more."}
          columns={[
            ["Index", (entry) => count(entry.index), "number"],
            ["Term", (entry) => count(entry.term), "number"],
            ["Time", (entry) => time(entry.timeUs)],
            ["Entry", what],
            ["Content", content, "wide"],
            ["Caller", (entry) => entry.principal],
            ["Size", (entry) => bytes(entry.bytes), "number"],
          ]}
        />
      </Card>
    </>
  );
}
