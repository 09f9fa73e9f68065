// Builds the component for each line of its input. `telegraft module build` runs this in the module's folder, and `telegraft dev` keeps
// it running. A line is JSON: the language, the main file, and the file to write. `.telegraft/description.js` is written before each.
//
// A module without a written service takes two lines. The first has no file to write, and derives `.telegraft/service.proto`, which the
// program compiles for the second.

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";

import { useProgram } from "../native/process.js";
import type { Description } from "../types.js";
import { binding } from "./binding.js";
import { component } from "./component.js";
import { writeGenerated } from "./generated.js";
import { Mistake } from "./mistake.js";
import { NotLoaded, loadNatively, type Loaded } from "./native.js";
import { deriveService } from "./service/index.js";
import { checkReplies } from "./service/losses.js";
import { noteRead, writeRead } from "./sources.js";
import { checkStatements } from "./sql/index.js";
import { checkTypes, openProject, writeConfig } from "./typecheck.js";

/** The exports of `description.js`. */
interface Described extends Description {
  sql: "checked" | "warn";
  program?: string;
  derived?: boolean;
}

function writeAll(files: Record<string, string>): void {
  Object.entries(files).forEach(([name, text]) => writeGenerated(name, text));
}

/** A function that loads the sources at its first call. */
function lazily(main: string, isDraft: boolean): () => Promise<Loaded> {
  let loaded: Promise<Loaded> | undefined;
  return () => (loaded ??= loadNatively(main, isDraft));
}

/** Derives the service. The last one must not affect that, as in a fresh clone, but editors and tests need its files again. */
async function derive(described: Described, main: string): Promise<void> {
  const draft = binding(described, true);
  const existing = Object.keys(draft).filter((name) => existsSync(`.telegraft/${name}`));
  const last = Object.fromEntries(existing.map((name) => [name, readFileSync(`.telegraft/${name}`, "utf8")]));
  const load = lazily(main, true);
  writeAll(draft);
  try {
    await checkStatements({ main, sql: described.sql, load });
    await deriveService({ name: described.name, main, load });
  } catch (error) {
    if (error instanceof NotLoaded) {
      await component(main);
    }
    throw error;
  } finally {
    writeAll(last);
  }
}

/** Checks the statements, and then the types while esbuild bundles the sources. Returns the failures of all steps. */
async function make({ derived = false, ...described }: Described, language: string, main: string, out: string): Promise<unknown[]> {
  writeAll(binding(described, derived));
  const [sql] = await Promise.allSettled([derived || checkStatements({ main, sql: described.sql, load: lazily(main, false) })]);
  if (sql.status === "rejected" && !(sql.reason instanceof NotLoaded)) {
    return [sql.reason];
  }
  const checkSources = async (): Promise<void> => {
    // In JavaScript, only the functions of a derived service have types.
    if (language === "javascript" && !derived) {
      return;
    }
    const project = openProject();
    if (language === "typescript") {
      checkTypes(project);
    }
    checkReplies(project, described.service);
  };
  const [built, types] = await Promise.allSettled([component(main), checkSources()]);
  const failures = [built.status === "rejected" ? built : sql, types].flatMap((step) => (step.status === "rejected" ? [step.reason] : []));
  if (built.status === "fulfilled" && failures.length === 0) {
    writeFileSync(out, built.value);
  }
  return failures;
}

/** Returns the failures. */
async function build(language: string, main: string, out: string): Promise<unknown[]> {
  // Node.js imports a file only once.
  const described: Described = await import(`data:text/javascript;base64,${readFileSync(".telegraft/description.js", "base64")}`);
  useProgram(described.program);
  noteRead([main]);
  writeConfig(main);
  return out ? make(described, language, main, out) : derive(described, main).then(() => []);
}

// The top level of a source may leave a rejected promise, which the engine ignores too.
process.on("unhandledRejection", () => {});

for await (const line of createInterface(process.stdin)) {
  const [language, main, out] = JSON.parse(line) as [string, string, string];
  const failures = await build(language, main, out).catch((error: unknown) => [error]);
  writeRead(out !== "" && failures.length === 0);
  failures.forEach((failure) => console.error(failure instanceof Mistake ? `error: ${failure.message}` : failure));
  console.error(failures.length === 0 ? "\x01succeeded" : "\x01failed");
}

// It may also have started something that lasts, such as a MessageChannel, and the program waits for this process.
process.exit();
