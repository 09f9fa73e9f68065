// Browsing one table: the statement for a filter and a page, and the change of one row.

import { Data } from "../../generated/telegraft/v1/data_pb";
import type { SqlValue } from "../../generated/telegraft/v1/telegraft_pb";
import { announce, confirm } from "../dialogs";
import type { ExportedRows } from "../download";
import { count } from "../format";
import { Field, submitted, type Values } from "../parts";
import { literalOf, quotedName, quotedText, textOf } from "../rows";
import { once } from "../session";

export const ROWS = 100;

export interface Browsed {
  table: string;
  /** A view has none. */
  columns: { name: string; definition: string }[];
  /** A condition in SQL, or nothing. */
  where: string;
  offset: number;
}

const isNumber = (text: string) => /^-?\d+(\.\d+)?(e[+-]?\d+)?$/i.test(text);
const isBlob = (text: string) => /^x'([\da-f]{2})*'$/i.test(text);

/** The columns that identify a row. */
function keyOf({ columns }: Browsed) {
  const key = columns.filter(({ definition }) => definition.endsWith("PRIMARY KEY")).map(({ name }) => name);
  return key.length || !columns.length ? key : ["_rowid_"];
}

export function statementOf(browsed: Browsed) {
  const [{ table, where, offset }, key] = [browsed, keyOf(browsed)];
  return [
    `SELECT ${key[0] === "_rowid_" ? "_rowid_ AS _rowid_, " : ""}* FROM ${quotedName(table)}`,
    where && `WHERE ${where}`,
    key.length && `ORDER BY ${key.map(quotedName).join(", ")}`,
    `LIMIT ${ROWS}${offset ? ` OFFSET ${offset}` : ""}`,
  ]
    .filter(Boolean)
    .join("\n");
}

/** The rows of all pages. */
export function allRowsOf({ table, where }: Browsed): ExportedRows {
  return where ? { sql: `SELECT * FROM ${quotedName(table)} WHERE ${where}` } : { table };
}

const TESTS = ["contains", "=", "!=", "<", ">", "is NULL"];

function conditionOf({ columns }: Browsed, { column, test, value }: Values) {
  if (test === "is NULL") return `${quotedName(column)} IS NULL`;
  if (test === "contains") return value && `instr(lower(${quotedName(column)}), lower(${quotedText(value)})) > 0`;
  const isText = /CHAR|CLOB|TEXT/i.test(columns.find(({ name }) => name === column)?.definition ?? "");
  return `${quotedName(column)} ${test} ${!isText && (isNumber(value) || isBlob(value)) ? value : quotedText(value)}`;
}

export function Filter({ browsed, names, show }: { browsed: Browsed; names: string[]; show: (next: Browsed) => void }) {
  const choice = (name: string, label: string, options: string[]) => (
    <select name={name} aria-label={label}>
      {options.map((text) => (
        <option value={text}>{text}</option>
      ))}
    </select>
  );
  return (
    <form
      class="row"
      aria-label="Filter"
      onSubmit={submitted((values) => show({ ...browsed, where: conditionOf(browsed, values), offset: 0 }))}
    >
      {choice("column", "Column", names)}
      {choice("test", "Test", TESTS)}
      <input name="value" aria-label="Value" />
      <button>Filter</button>
    </form>
  );
}

/** What was typed for a cell, as SQL. It keeps the type of a number or a blob that still looks like one. */
function typed(text: string, { value }: SqlValue) {
  const keepsType = value.case === "blob" ? isBlob(text) : value.case !== "text" && value.case && isNumber(text);
  return keepsType ? text : quotedText(text);
}

/** Asks for a row's new values. The statement names the old ones, so that it overwrites no change that the user has not seen. */
export function editRow(machine: string, browsed: Browsed, names: string[], row: SqlValue[], onDone: () => void) {
  const cells = names.map((name, place) => ({ name, place, old: row[place], text: textOf(row[place]) }));
  const key = cells.filter(({ name }) => keyOf(browsed).includes(name));
  const shown = cells.filter(({ name }) => name !== "_rowid_");
  const lines = (text = "") => text.replace(/\r\n?/g, "\n");
  async function action(values: Values) {
    const changes = shown.flatMap((cell) => {
      const [text, isNull] = [lines(values[cell.place]), `null ${cell.place}` in values];
      if (isNull ? cell.text === undefined : cell.text !== undefined && text === lines(cell.text)) return [];
      return [{ ...cell, literal: isNull ? "NULL" : typed(text, cell.old) }];
    });
    if (!changes.length) return;
    const set = changes.map(({ name, literal }) => `${quotedName(name)} = ${literal}`).join(", ");
    const where = [...key, ...changes].map(({ name, old }) => `${quotedName(name)} IS ${literalOf(old)}`).join(" AND ");
    const sql = `UPDATE ${quotedName(browsed.table)} SET ${set} WHERE ${where}`;
    const { changed, index } = await once(Data.method.change, { machine, sql });
    onDone();
    if (!changed) throw new Error("Nothing was changed: the row has been changed or deleted since it was read.");
    announce(`The row was changed at index ${count(index)}.`);
  }
  const body = (
    <>
      <p class="muted">
        Like <code>telegraft sql --write</code>, this bypasses the module and its checks. The audit log records it.
      </p>
      {shown.map(({ name, place, text }) => (
        <div class="cell">
          <Field label={name}>
            <textarea
              class="code"
              name={String(place)}
              rows={1}
              spellcheck={false}
              defaultValue={text}
              onInput={({ currentTarget }) => (currentTarget.closest(".cell")!.querySelector("input")!.checked = false)}
            />
          </Field>
          <label class="check">
            <input type="checkbox" name={`null ${place}`} defaultChecked={text === undefined} /> NULL
          </label>
        </div>
      ))}
    </>
  );
  confirm({ title: `Edit a row of ${browsed.table}`, verb: "Save", body, action });
}
