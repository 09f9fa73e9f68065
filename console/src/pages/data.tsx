// SQL that reads, on the newest state or on an earlier one.

import { useMemo, useState } from "preact/hooks";

import { Consistency, Machines, type SelectedRows, type SqlValue } from "../../generated/telegraft/v1/telegraft_pb";
import { unary } from "../connect";
import { count, counted, duration } from "../format";
import { Card, Empty, Failure, Field, Heading, Payload, Table, submitted, type Column } from "../parts";
import { csvOf, rowsOf, textOf } from "../rows";
import { ask, target } from "../session";
import { useAction, useLoad } from "../store";

const ROWS = 100;
const CELL_CHARACTERS = 80;
/** An earlier state is rebuilt from a snapshot and the log. */
export const AT_INDEX_TIMEOUT_MS = 300_000;

export function Cell({ value }: { value: SqlValue }) {
  const text = textOf(value);
  if (text === undefined) return <span class="muted">NULL</span>;
  return text.length > CELL_CHARACTERS ? (
    <Payload line={`${text.slice(0, CELL_CHARACTERS)}…`} whole={() => text} />
  ) : (
    <code>{text}</code>
  );
}

function download(name: string, text: string) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "text/csv" }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

function Result({ machine, result, tookUs }: { machine: string; result: SelectedRows; tookUs: number }) {
  const rows = useMemo(() => rowsOf(result), [result]);
  const [first, setFirst] = useState(0);
  const columns = result.columns.map((name, place): Column<SqlValue[]> => {
    const isNumber = ["integer", "real"].includes(rows[0]?.[place].value.case ?? "");
    return [name, (row) => <Cell value={row[place]} />, isNumber ? "number" : undefined];
  });
  return (
    <Card
      title="Result"
      flush
      tools={
        <>
          <span class="muted" role="status">
            {result.truncated && "Only the first "}
            {counted(rows.length, "row")} at index {count(result.index)}, in {duration(tookUs)}
          </span>
          {rows.length > ROWS && (
            <>
              <button disabled={first === 0} onClick={() => setFirst(first - ROWS)}>
                Previous
              </button>
              <button disabled={first + ROWS >= rows.length} onClick={() => setFirst(first + ROWS)}>
                Next
              </button>
            </>
          )}
          <button onClick={() => download(`${machine.replaceAll("/", "-")}-${result.index}.csv`, csvOf(result))}>
            Download CSV
          </button>
        </>
      }
    >
      <Table key={first} label="Rows" rows={rows.slice(first, first + ROWS)} columns={columns} empty="No rows." />
    </Card>
  );
}

export function DataPage({ machine }: { machine: string }) {
  const schema = useLoad(async () => {
    const rows = rowsOf(await ask(Machines.method.select, { machine, schema: true })).map((row) => row.map(textOf));
    return [...Map.groupBy(rows, ([table]) => table!)];
  }, [machine]);
  const [[sql, at], setQuery] = useState(["", ""]);
  const [answer, setAnswer] = useState<{ result: SelectedRows; tookUs: number } | undefined>(undefined);
  const { busy, error, run } = useAction();

  const select = (sql: string) =>
    run(async () => {
      const begun = performance.now();
      try {
        const result = at
          ? await unary(target(AT_INDEX_TIMEOUT_MS), Machines.method.select, {
              machine,
              sql,
              atIndex: BigInt(Number(at)),
            })
          : await ask(Machines.method.select, { machine, sql, consistency: Consistency.LINEARIZABLE });
        setAnswer({ result, tookUs: (performance.now() - begun) * 1000 });
      } catch (error) {
        setAnswer(undefined);
        throw error;
      }
    });
  function browse(table: string) {
    const sql = `SELECT * FROM "${table.replaceAll('"', '""')}" LIMIT ${ROWS}`;
    setQuery([sql, at]);
    void select(sql);
  }

  return (
    <>
      <Heading title="Data" about={`SQL that reads the database of ${machine}, now or at an earlier log index.`} />
      <Failure error={schema.error} />
      <div class="split">
        <Card title="Schema" flush>
          <div class="schema">
            {schema.value?.map(([table, columns]) => (
              <div>
                <button class="quiet" onClick={() => browse(table)}>
                  {table}
                </button>
                {columns.map(([, column, definition]) => (
                  <p title={definition}>
                    <code>{column ?? "view"}</code> <small>{definition}</small>
                  </p>
                ))}
              </div>
            ))}
            {!schema.value?.length && <Empty>{schema.value || schema.error ? "No tables." : "Loading…"}</Empty>}
          </div>
        </Card>
        <div class="stack">
          <form class="card body stack" onSubmit={submitted(() => select(sql))}>
            <Field label="Statement" hint="Ctrl+Enter runs it">
              <textarea
                class="code"
                rows={5}
                required
                spellcheck={false}
                placeholder="SELECT …"
                value={sql}
                onInput={(event) => setQuery([event.currentTarget.value, at])}
                onKeyDown={(event) =>
                  event.key === "Enter" && (event.ctrlKey || event.metaKey) && event.currentTarget.form!.requestSubmit()
                }
              />
            </Field>
            <div class="row end">
              <Field label="At index">
                <input
                  class="small"
                  type="number"
                  min="1"
                  placeholder="newest"
                  value={at}
                  onInput={(event) => setQuery([sql, event.currentTarget.value])}
                />
              </Field>
              <button class="primary" aria-busy={busy}>
                Run
              </button>
            </div>
          </form>
          <Failure error={error} />
          {answer ? (
            <Result key={answer} machine={machine} {...answer} />
          ) : (
            !error && <Empty>Choose a table, or write a statement.</Empty>
          )}
        </div>
      </div>
    </>
  );
}
