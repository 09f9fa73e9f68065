// Derives a module's service from its functions (docs/modules/services.md): writes `.telegraft/service.proto`, which the program
// then compiles like a written file, and adds to `service.lock`.

import { existsSync, readFileSync, renameSync, writeFileSync } from "node:fs";

import { declarationOf } from "../../declared/methods.js";
import { messageOf } from "../../declared/v.js";
import { writeGenerated } from "../generated.js";
import { Mistake, Mistakes, together } from "../mistake.js";
import type { Loaded } from "../native.js";
import { noteRead } from "../sources.js";
import { openProject } from "../typecheck.js";
import { adopt } from "./adopt.js";
import { Functions } from "./compiler.js";
import { LOCK, Lock } from "./lock.js";
import { camel, capital } from "./names.js";
import { protoOf, type Method } from "./proto.js";

/** The descriptors of a .proto file that the module had. The program writes them while there is no lock. */
const WRITTEN = ".telegraft/written/descriptors";
const PROTO = "service.proto";

function methodsOf({ commands, internal, queries }: Loaded["definition"], functions: Functions): Method[] {
  const methods = new Map<string, Method>();
  const mistakes = new Mistakes();
  for (const [group, all] of Object.entries({ commands, internal, queries })) {
    for (const [key, run] of Object.entries(all ?? {})) {
      const [declared, isQuery] = [declarationOf(run as object), group === "queries"];
      if (declared?.isQuery !== isQuery) {
        const other = declared ? "or move it" : "or name a written file as `proto` in telegraft.toml";
        throw functions.mistake(key, `is in \`${group}\`: declare it with ${isQuery ? "query" : "command"}({ … }, function), ${other}`);
      }
      if (!/^[a-z]\w*$/.test(key) || key in Object.prototype || methods.has(key)) {
        throw functions.mistake(key, "needs another name: one of its own, of letters and digits, with a lowercase letter first");
      }
      const reply = declared.input === "route" ? {} : { reply: declared.reply ?? mistakes.attempt(() => functions.reply(key)) };
      methods.set(key, { ...declared, ...reply, key, comment: functions.comment(key) });
    }
  }
  if (mistakes.messages.length > 0) {
    throw new Mistake(`${together(mistakes.messages).message}\n${functions.typeErrors()}`.trim());
  }
  if (methods.size === 0) {
    throw new Mistake("the module has no method: add one, as in `commands: { add: command({ title: v.string() }, function) }`");
  }
  return [...methods.values()];
}

export async function deriveService({ name, load }: { name: string; main: string; load: () => Promise<Loaded> }): Promise<void> {
  noteRead([LOCK]);
  const { definition, files } = await load();
  const project = openProject();
  noteRead([...project.program.getSourceFileNames()]);
  const methods = methodsOf(definition, new Functions(project, files));

  // After the slow steps, so that a lock that was checked out meanwhile is not overwritten.
  const text = existsSync(LOCK) ? readFileSync(LOCK, "utf8") : undefined;
  const isAdopted = text === undefined && existsSync(WRITTEN);
  const linearizableKeys = methods.filter(({ isLinearizable }) => isLinearizable).map(({ key }) => key);
  const lock = isAdopted ? adopt(readFileSync(WRITTEN), linearizableKeys) : new Lock(text);
  const [before, stem] = [String(lock), name.replaceAll("-", "_")];
  lock.service ||= `${stem}.v1.${capital(camel(stem))}`;

  // No build writes an empty file, so that has lost its lines even in a fresh clone.
  const isEmpty = text?.trim() === "";
  if (isEmpty || (text === undefined && existsSync(`.telegraft/${PROTO}`))) {
    const loss = isEmpty ? "empty" : "missing";
    console.error(`warning: ${LOCK} is ${loss}, so fields are numbered anew. If the module was ever deployed, restore the file`);
  }
  const proto = protoOf(methods, lock, definition.details?.map(messageOf));
  const lost = isAdopted ? proto.unused.map((it) => `the written service has ${it}, but the derived one does not`) : [];
  [...proto.warnings, ...lost].forEach((warning) => console.error(`warning: ${warning}`));

  if (isAdopted || String(lock) !== before) {
    const unfinished = `.telegraft/${LOCK}.${process.pid}`;
    writeFileSync(unfinished, String(lock).replaceAll("\n", text?.includes("\r\n") ? "\r\n" : "\n"));
    renameSync(unfinished, LOCK);
    noteRead([LOCK]);
  }
  writeGenerated(PROTO, proto.text);
}
