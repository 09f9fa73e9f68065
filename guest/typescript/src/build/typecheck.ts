// Checks a module's types. The compiler stays running, parses only changed files again, and checks only the author's.

import { existsSync } from "node:fs";
import { dirname, join, relative, resolve } from "node:path";

import { API, formatDiagnostics, type Diagnostic, type Project, type Snapshot } from "typescript/sync";

import { writeGenerated } from "./generated.js";
import { Mistake } from "./mistake.js";
import { LIBRARY, noteRead } from "./sources.js";

/** The tsconfig.json that an editor uses in this folder, or else the library's. */
function configOf(folder: string): string {
  const file = join(folder, "tsconfig.json");
  if (existsSync(file)) {
    return file;
  }
  return dirname(folder) === folder ? join(LIBRARY, "../tsconfig.json") : configOf(dirname(folder));
}

/** Writes the project of the main file and of what it imports. Tests are left out, so that an outdated one stops no build. */
export function writeConfig(main: string): void {
  const base = configOf(resolve());
  noteRead([base]);
  const sources = { files: [relative(".telegraft", main)], include: ["../**/*.d.ts"], exclude: ["../node_modules"] };
  writeGenerated("tsconfig.json", JSON.stringify({ extends: `../${relative(".", base)}`, ...sources }));
}

let running: { api: API; snapshot: Snapshot } | undefined;

/** The project of `writeConfig`, with its files as they are now. */
export function openProject(): Project {
  const config = resolve(".telegraft/tsconfig.json");
  const [before, changes] = [running, { openProjects: [config], ensurePrograms: true as const }];
  try {
    const api = before?.api ?? new API({ cwd: resolve() });
    running = { api, snapshot: before?.snapshot.update({ ...changes, fileNotifications: { invalidateAll: true } }) ?? api.createSnapshot(changes) };
    before?.snapshot.dispose();
    return running.snapshot.getConfiguredProject(config)!;
  } catch (error) {
    // Its process may have ended.
    running = undefined;
    if (!before) {
      throw error;
    }
    return openProject();
  }
}

/** The errors as tsc prints them, with their files relative to the module. */
export function shown(errors: readonly Diagnostic[]): string {
  return formatDiagnostics(errors, { getCurrentDirectory: () => resolve(), getCanonicalFileName: (file) => file, getNewLine: () => "\n" }).trimEnd();
}

export function checkTypes({ program }: Project): void {
  const files = noteRead([...program.getSourceFileNames()]).map((file) => resolve(file));
  const first = [...program.getConfigFileParsingDiagnostics(), ...program.getProgramDiagnostics(), ...program.getSyntacticDiagnostics(files)];
  const errors = first.length > 0 ? first : program.getSemanticDiagnostics(files);
  if (errors.length > 0) {
    console.error(shown(errors));
    throw new Mistake("the sources have type errors");
  }
}
