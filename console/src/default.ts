// The machine of a URL that names none: a project's while `main` has no module.

import { Projects } from "../generated/telegraft/v1/projects_pb";
import { Machines, Modules } from "../generated/telegraft/v1/telegraft_pb";
import { askAt, host } from "./session";

/** The first machine that a project names, or else the first of a prefix. Each call is tried once, since pages wait for it. */
async function ofProjects(address: string) {
  const all = (await askAt(address, Projects.method.list, {})).projects.flatMap(({ machines }) => machines);
  for (const one of all.sort((a, b) => Number(a.endsWith("*")) - Number(b.endsWith("*")))) {
    const { machines } = await askAt(address, Machines.method.list, { prefix: one.replace("*", ""), limit: 1 });
    const name = machines.at(0)?.name;
    if (name && (name === one || one.endsWith("*"))) return name;
  }
}

export async function defaultMachine() {
  const { address } = host.value;
  const isEmpty = await askAt(address, Modules.method.describe, { machine: "main" }).then(
    () => false,
    (error) => error.reason === "NO_MODULE",
  );
  return (isEmpty && (await ofProjects(address).catch(() => undefined))) || "main";
}
