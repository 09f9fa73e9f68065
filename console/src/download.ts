// Saves rows as a CSV file, which the host writes as it does for `telegraft export`.

import { ExportMachine_Format, Exports, type ExportedFile } from "../generated/telegraft/v1/export_pb";
import { stream } from "./connect";
import { target } from "./session";

/** The rows of a table or view, or those of a statement. */
export type ExportedRows = { table: string } | { sql: string };

/** How long the browser may take to begin saving a file. */
const SAVE_TIME_MS = 60_000;

/** Saves the rows of the machine's newest state, and returns what the file has. An export that fails saves nothing. */
export async function downloadCsv(machine: string, rows: ExportedRows): Promise<ExportedFile> {
  const request = { machine, format: ExportMachine_Format.CSV, ...rows };
  // A browser can keep blobs on its disk, so a large file need not fit into the page's memory.
  const parts: Blob[] = [];
  let file: ExportedFile | undefined;
  for await (const { part } of stream(target(), Exports.method.export, [request])) {
    if (part.case === "file") file = part.value;
    if (part.case === "data") parts.push(new Blob([part.value.slice()]));
  }
  const content = new Blob(parts, { type: "text/csv" });
  if (file?.bytes !== BigInt(content.size)) throw new Error("The export has ended early, so nothing was saved.");
  const link = document.createElement("a");
  link.href = URL.createObjectURL(content);
  link.download = `${machine.replaceAll("/", "-")}-${file.index}.csv`;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), SAVE_TIME_MS);
  return file;
}
