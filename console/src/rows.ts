// Values of SQLite as text and as SQL, and the rows of a result.

import type { SelectedRows, SqlValue } from "../generated/telegraft/v1/telegraft_pb";
import { hex } from "./format";

/** A value as text; `undefined` for NULL. */
export function textOf({ value }: SqlValue) {
  if (value.case === "blob") return `x'${hex(value.value)}'`;
  return value.value?.toString();
}

export const quotedName = (name: string) => `"${name.replaceAll('"', '""')}"`;

/** A text as SQL, in which a zero byte would end the statement. */
export const quotedText = (text: string) =>
  text.includes("\0") ? `CAST(x'${hex(new TextEncoder().encode(text))}' AS TEXT)` : `'${text.replaceAll("'", "''")}'`;

export function literalOf(value: SqlValue) {
  if (value.value.case === "text") return quotedText(value.value.value);
  return textOf(value)?.replace("Infinity", "9e999") ?? "NULL";
}

export function rowsOf({ columns, values }: Pick<SelectedRows, "columns" | "values">) {
  const width = columns.length;
  return Array.from({ length: width && values.length / width }, (_, row) =>
    values.slice(row * width, (row + 1) * width),
  );
}
