// SQL that reads, on the newest state or on an earlier one. Browsing a table writes such SQL.

import { useMemo, useState } from "preact/hooks";

import { Consistency, Machines, type SelectedRows, type SqlValue } from "../../generated/telegraft/v1/telegraft_pb";
import { unary } from "../connect";
import { announce } from "../dialogs";
import { downloadCsv } from "../download";
import { count, counted, duration } from "../format";
import { Card, Empty, Failure, Field, Heading, Payload, Table, submitted, type Column } from "../parts";
import { rowsOf, textOf } from "../rows";
import { ask, target } from "../session";
import { useAction, useLoad } from "../store";
import { Filter, ROWS, allRowsOf, editRow, statementOf, type Browsed } from "./table";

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

interface Answer {
  sql: string;
  result: SelectedRows;
  tookUs: number;
  /** The table whose page it is, and whether that has the newest state. */
  browsed?: Browsed;
  isNewest: boolean;
}

function Result({
  machine,
  sql,
  result,
  tookUs,
  browsed,
  isNewest,
  show,
}: Answer & { machine: string; show: (next: Browsed) => void }) {
  const rows = useMemo(() => rowsOf(result), [result]);
  const [first, setFirst] = useState(0);
  const columns = result.columns.map((name, place): Column<SqlValue[]> => {
    const isNumber = ["integer", "real"].includes(rows[0]?.[place].value.case ?? "");
    return [name, (row) => <Cell value={row[place]} />, isNumber ? "number" : undefined];
  });
  if (browsed?.columns.length && isNewest) {
    const edit = (row: SqlValue[]) => editRow(machine, browsed, result.columns, row, () => show(browsed));
    columns.push(["Edit", (row) => <button onClick={() => edit(row)}>Edit</button>, "actions"]);
  }
  const offset = browsed?.offset ?? first;
  const hasMore = browsed ? rows.length === ROWS || (result.truncated && rows.length > 0) : first + ROWS < rows.length;
  const turn = (rows: number) =>
    browsed ? show({ ...browsed, offset: Math.max(0, offset + rows) }) : setFirst(first + rows);
  const download = useAction();
  async function saveCsv() {
    const file = await downloadCsv(machine, browsed ? allRowsOf(browsed) : { sql });
    announce(`The file has ${counted(file.rows, "row")} at index ${count(file.index)}.`);
  }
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
          {(offset > 0 || hasMore) && (
            <>
              <button disabled={offset === 0} onClick={() => turn(-ROWS)}>
                Previous
              </button>
              <button disabled={!hasMore} onClick={() => turn(Math.min(ROWS, rows.length))}>
                Next
              </button>
            </>
          )}
          <button
            disabled={!isNewest}
            title={isNewest ? undefined : "For an earlier index, use telegraft sql --csv --at-index"}
            aria-busy={download.busy}
            onClick={() => download.run(saveCsv)}
          >
            Download CSV
          </button>
        </>
      }
    >
      <Failure error={download.error} />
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
  const [answer, setAnswer] = useState<Answer | undefined>(undefined);
  const { busy, error, run } = useAction();

  const select = (sql: string, browsed?: Browsed) =>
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
        setAnswer({ sql, result, browsed, isNewest: !at, tookUs: (performance.now() - begun) * 1000 });
      } catch (error) {
        setAnswer(undefined);
        throw error;
      }
    });
  function show(browsed: Browsed) {
    setQuery([statementOf(browsed), at]);
    void select(statementOf(browsed), browsed);
  }
  function browse(table: string, rows: (string | undefined)[][]) {
    const columns = rows.flatMap(([, name, definition = ""]) => (name === undefined ? [] : [{ name, definition }]));
    show({ table, columns, where: "", offset: 0 });
  }

  return (
    <>
      <Heading
        title="Data"
        about={`The tables of ${machine}, and SQL that reads them, now or at an earlier log index.`}
      />
      <Failure error={schema.error} />
      <div class="split">
        <Card title="Schema" flush>
          <div class="schema">
            {schema.value?.map(([table, columns]) => (
              <div>
                <button class="quiet" onClick={() => browse(table, columns)}>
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
          {answer?.browsed && (
            <Filter key={answer.browsed.table} browsed={answer.browsed} names={answer.result.columns} show={show} />
          )}
          {answer ? (
            <Result key={answer} machine={machine} show={show} {...answer} />
          ) : (
            !error && <Empty>Choose a table, or write a statement.</Empty>
          )}
        </div>
      </div>
    </>
  );
}
