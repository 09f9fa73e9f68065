// Checks a module's SQL during the build, and writes the types of its statements.
//
// `program` and `sites` find the statements in the sources. `checker` has the host's store prepare them, which alone decides what is
// an error. `parser` and `inference` find their types.

import { existsSync } from "node:fs";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

import { HEAD, writeGenerated } from "../generated.js";
import { Mistake } from "../mistake.js";
import type { Loaded } from "../native.js";
import { check, type Checked, type Finding } from "./checker.js";
import { declarations } from "./declarations.js";
import { joinedQueries } from "./joined.js";
import { lostColumns, makesObjects } from "./lost.js";
import { readProgram, type Place, type Program } from "./program.js";
import { INTENDED_SCAN, isScanIntended } from "./scans.js";
import { findSites, textOf, type Site, type Sites } from "./sites.js";

const FILE = "statements.ts";
/** Maximum number of the characters that are shown of a statement. */
const SHOWN_MAX = 120;

interface CheckRequest {
  main: string;
  sql: "checked" | "warn";
  /** A project with a copied library may lack the compiler of TypeScript. */
  hasCopiedLibrary?: boolean;
  load: () => Promise<Loaded>;
}

/** The last check, if it found no mistake. Most edits under `telegraft dev` change neither a statement nor a migration. */
let passed: { key: string; text: string; checked: Checked } | undefined;

/** The innermost of the author's frames. */
function placeOf({ stack = "" }: Error, files: string[]): Place | undefined {
  for (const [, frame, line] of stack.matchAll(/^ +at (.*):(\d+):\d+\)?$/gm)) {
    const file = files.find((it) => frame.endsWith(resolve(it)) || frame.endsWith(pathToFileURL(it).href));
    if (file) {
      return { file, line: Number(line) };
    }
  }
  return undefined;
}

function oneLine(text: string): string {
  return text.replace(/[\s\p{Cc}]+/gu, " ").trim();
}

/** Prints the findings in the order of their places, and returns the number of errors. */
function report(findings: Finding[], program: Program, main: string, files: string[]): number {
  const texts = new Map<string, boolean | undefined>();
  for (const { at, message, isWarning } of findings) {
    const place = at instanceof Error ? placeOf(at, files) : program.place(at.node);
    const sql = oneLine(("sql" in at && at.sql) || "");
    const statement = sql && `\n    ${sql.slice(0, SHOWN_MAX)}${sql.length > SHOWN_MAX ? "…" : ""}`;
    texts.set(`${place ? `${place.file}:${place.line}` : main}: ${oneLine(message)}${statement}`, isWarning);
  }
  for (const text of [...texts.keys()].sort((first, second) => first.localeCompare(second, "en", { numeric: true }))) {
    console.error(`${texts.get(text) ? "warning" : "error"}: ${text}`);
  }
  return [...texts.values()].filter((isWarning) => !isWarning).length;
}

/**
 * Prints the type errors that name a missing column, as in a row of `SELECT *`, and returns their number. Other type errors may
 * only follow from the wrong statements, or from a service that is not derived yet.
 */
async function reportUsesInRows(findings: Finding[], files: string[]): Promise<number> {
  const columns = new Set(findings.flatMap(({ message }) => /(?:no such column:|has no column named) "?(?:\S+\.)?([^\s"]+)/.exec(message)?.[1] ?? []));
  if (columns.size === 0) {
    return 0;
  }
  // A project with a copied library may lack this compiler, and never gets here.
  const { openProject, shown } = await import("../typecheck.js");
  const { program } = openProject();
  const typed = new Set<string>(program.getSourceFileNames());
  const errors = files.map((file) => resolve(file)).flatMap((file) => (typed.has(file) ? program.getSemanticDiagnostics([file]) : []));
  // A wrong statement's rows have the type `Row`, and it has its finding.
  const uses = errors.map((error) => shown([error])).filter((text) => columns.has(/Property '(.+?)' (?:does not exist on|is missing in) type '(?!Row')/.exec(text)?.[1] ?? ""));
  uses.forEach((text) => console.error(text));
  return uses.length;
}

/** Prepares the statements, writes their types, and prints their mistakes. */
async function checkAndReport(program: Program, sites: Sites, { main, sql, load }: CheckRequest): Promise<Checked> {
  const isChecked = sql === "checked";
  report(isChecked ? joinedQueries(program, sites.all) : [], program, main, []);
  const key = sites.code && JSON.stringify([isChecked, sites], (name, value) => (name === "node" ? undefined : value));
  if (key && key === passed?.key) {
    writeGenerated(FILE, passed.text);
    return passed.checked;
  }
  const { definition, files } = await load();
  const steps = definition.migrations.map((step) => (Array.isArray(step) ? { up: step[0], down: step[1] } : "up" in step ? step : { up: step }));
  const checked = check(sites, steps);
  const { findings, signatures } = checked;
  const text = HEAD + declarations(isChecked ? signatures : undefined);
  writeGenerated(FILE, text);
  passed = key && findings.length === 0 ? { key, text, checked } : undefined;
  const errors = report(isChecked ? findings : findings.map((finding) => ({ ...finding, isWarning: true })), program, main, files);
  if (errors > 0) {
    const all = errors + (await reportUsesInRows(findings, files));
    throw new Mistake(`the SQL has ${all} ${all === 1 ? "error" : "errors"}`);
  }
  return checked;
}

function scanWarnings(sites: Sites, { scans }: Checked): Finding[] {
  const advice = `add an index, or write ${INTENDED_SCAN} in the statement if that is intended`;
  return sites.ofCalls.filter(({ sql }) => !isScanIntended(sql)).flatMap((site) => {
    const tables = scans.get(textOf(site))?.join(" and ");
    return tables ? [{ at: site, message: `the statement may read every row of ${tables}: ${advice}`, isWarning: true }] : [];
  });
}

/** Whether the call has a type argument, as in `store.query<Ticket>(…)`. */
function hasStatedType(program: Program, site: Site): boolean {
  return makesObjects(site) && program.source(site.node).before.trimEnd().endsWith(">(");
}

/** Prints all findings. Returns the number of errors about lost values. */
async function checkAll(request: CheckRequest): Promise<number> {
  const { main, hasCopiedLibrary, load } = request;
  const program = await readProgram(main).catch(async (error: unknown) => {
    // Loading fails too, with the better explanation.
    await load();
    throw error;
  });
  const sites = findSites(program);
  const checked = await checkAndReport(program, sites, request);
  const losses = lostColumns(sites.all, checked.signatures);
  const typedSites = sites.all.filter((site) => hasStatedType(program, site));
  if (typedSites.length > 0 && !hasCopiedLibrary) {
    const { wrongStatedTypes } = await import("./stated.js");
    losses.push(...wrongStatedTypes(program, typedSites, checked.signatures));
  }
  return report([...losses, ...scanWarnings(sites, checked)], program, main, []);
}

/** Prints all findings. Throws `Mistake` for lost values, and for wrong SQL if that is "checked". */
export async function checkStatements(request: CheckRequest): Promise<void> {
  const isChecked = request.sql === "checked";
  if (!isChecked || !existsSync(`.telegraft/${FILE}`)) {
    writeGenerated(FILE, HEAD + declarations());
  }
  let lossCount = 0;
  try {
    lossCount = await checkAll(request);
  } catch (error) {
    if (isChecked) {
      throw error;
    }
    console.error(`warning: the SQL is not checked: ${(error as Error).message}`);
  }
  if (lossCount > 0) {
    throw new Mistake("rows would lose or invent values");
  }
}
