// A machine's log, decoded by the descriptors of its active module, with the outcomes and log lines that the host remembers.

import { useState } from "preact/hooks";

import { LogLine_Source, Monitor, type LogEntry, type LogLine } from "../../generated/telegraft/v1/monitor_pb";
import { useActive } from "../descriptors";
import { bytes, count, time } from "../format";
import { Level, Lines, Outcome, took } from "../outcomes";
import { Badge, Card, Choice, Failure, Field, Heading, Payload, Table, submitted } from "../parts";
import { Link, route } from "../route";
import { ask } from "../session";
import { useLoad } from "../store";
import { ExplainedEntry } from "./explain";

const ROWS = 50;
/** How many of a machine's newest lines are searched, and how many of those that fit are shown. */
const [LINES_ASKED, LINES_SHOWN] = [1000, 50];
const LEVELS = ["debug", "info", "warn", "error"];

/** The entries of the hosts themselves show an outcome only if they fail. */
function outcomeOf({ kind, outcome }: LogEntry) {
  if (outcome) return (outcome.code > 0 || outcome.fuel > 0 || kind === "write") && <Outcome outcome={outcome} />;
  return kind === "write" && <span class="muted">not kept</span>;
}

function details({ outcome, lines, linesTruncated }: LogEntry) {
  if (!outcome?.message && !lines.length && !linesTruncated) return null;
  return (
    <>
      {outcome?.message && <pre class="notice bad">{outcome.message}</pre>}
      {linesTruncated && <small>The explanation has the earlier log lines.</small>}
      {lines.length > 0 && <Lines lines={lines} />}
    </>
  );
}

/** The lines of writes and reads. They need another permission than entries, without which they are left out. */
function LinesOfModule({ machine }: { machine: string }) {
  const { value } = useLoad(() => ask(Monitor.method.logs, { machine, limit: LINES_ASKED }), [machine], 2000);
  const [[text, level], setFilter] = useState(["", LEVELS[0]]);
  if (!value?.lines.length) return null;
  const fits = (line: LogLine) =>
    LEVELS.indexOf(line.level) >= LEVELS.indexOf(level) && line.text.toLowerCase().includes(text.toLowerCase());
  const tools = (
    <>
      <Field label="Contains">
        <input type="search" value={text} onInput={(event) => setFilter([event.currentTarget.value, level])} />
      </Field>
      <Choice
        label="Least level"
        value={level}
        options={LEVELS.map((name) => [name, name])}
        onChange={(name) => setFilter([text, name])}
      />
    </>
  );
  return (
    <Card title="The module's log on this host" tools={tools} flush>
      <Table
        label="List of lines"
        rows={value.lines.filter(fits).slice(-LINES_SHOWN).reverse()}
        empty={`None of the newest ${count(value.lines.length)} lines fits.`}
        columns={[
          ["Index", (line) => count(line.index), "number"],
          ["Time", (line) => time(line.timeUs)],
          ["From", (line) => LogLine_Source[line.source].toLowerCase().replace("command", "write")],
          ["Level", (line) => <Level line={line} />],
          ["Line", (line) => <pre>{line.text}</pre>, "wide"],
        ]}
      />
    </Card>
  );
}

export function LogPage({ machine }: { machine: string }) {
  // 0 follows the newest entries. It is kept while an entry is explained.
  const [[before, setBefore], { entry }] = [useState(0n), route.use()];
  return entry ? <ExplainedEntry machine={machine} index={entry} /> : <Entries {...{ machine, before, setBefore }} />;
}

function Entries(props: { machine: string; before: bigint; setBefore: (index: bigint) => void }) {
  const { machine, before, setBefore } = props;
  const active = useActive(machine).value;
  const { value: log, error } = useLoad(
    () => ask(Monitor.method.entries, { machine, before, limit: ROWS }),
    [machine, before],
    before ? undefined : 1000,
  );
  const [isAll, setIsAll] = useState(true);
  const [newest, oldest] = [log?.entries.at(0)?.index, log?.entries.at(-1)?.index];

  function content(entry: LogEntry) {
    if (entry.kind !== "write" || !active) return <span class="muted">{entry.detail}</span>;
    const show = (indent?: number) =>
      active.service.show(active.service.method(entry.method)?.input, entry.payload, indent);
    const notes = [
      entry.method,
      entry.detail,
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
            <Choice
              label="Kinds"
              value={isAll}
              options={[
                [true, "All"],
                [false, "Only writes"],
              ]}
              onChange={setIsAll}
            />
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
          rows={log?.entries.filter(({ kind }) => isAll || kind === "write") ?? (error ? [] : undefined)}
          id={(entry) => entry.index}
          empty={
            log &&
            (log.entries.length ? "None of these entries is a write." : "The log does not have these entries any more.")
          }
          below={details}
          columns={[
            ["Index", (entry) => count(entry.index), "number"],
            ["Term", (entry) => count(entry.term), "number"],
            ["Time", (entry) => time(entry.timeUs)],
            ["Entry", what],
            ["Content", content, "wide"],
            ["Caller", (entry) => entry.principal],
            ["Outcome", outcomeOf],
            ["Fuel", ({ outcome }) => !!outcome?.fuel && count(outcome.fuel), "number"],
            ["Took", ({ outcome }) => took(outcome), "number"],
            ["Size", (entry) => bytes(entry.bytes), "number"],
            [
              "Explanation",
              ({ index }) => (
                <Link page="log" entry={index}>
                  Explain<span class="hidden"> entry {String(index)}</span>
                </Link>
              ),
              "actions",
            ],
          ]}
        />
      </Card>
      <LinesOfModule machine={machine} />
    </>
  );
}
