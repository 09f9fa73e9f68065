// Both modules, connected in memory: no Wasm, and no hosts.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Caller } from "./roster/.telegraft/index.js";
import { Machine as Roster, Network } from "./roster/.telegraft/testing.js";
import rosterModule from "./roster/module.js";
import { Machine as Team } from "./team/.telegraft/testing.js";
import teamModule from "./team/module.js";

const [ada, grace] = ["ada", "grace"].map(
  (name) => new Caller({ principal: name, roles: ["user"], claims: { name, email: `${name}@example.test` } }),
);
const DENIED = { code: "PERMISSION_DENIED" };

function adasTeam() {
  const network = new Network();
  const roster = network.add("roster", new Roster(rosterModule)).callAs(ada);
  const team = roster.apply("CreateTeam", { name: "Red" }).id;
  const machine = network.add(`team/${team}`, new Team(teamModule)).callAs(ada);
  network.grant("roster", `team/${team}`, ["keeper"]);
  network.settle();
  return { network, roster, team, machine };
}

test("a user is a member from accepting an invitation until being removed", () => {
  const { network, roster, team, machine } = adasTeam();
  const accept = () => roster.callAs(grace).apply("AnswerInvitation", { team, accept: true });
  assert.throws(accept, { code: "NOT_FOUND" });
  roster.callAs(ada).apply("Invite", { team, email: "Grace@example.test" });
  assert.throws(() => machine.callAs(grace).read("MayUpload", { size: 1n }), DENIED);
  accept();
  network.settle();
  assert.deepEqual(machine.read("ListTasks").tasks, []);
  assert.throws(() => roster.apply("DeleteTeam", { team }), DENIED);

  roster.callAs(ada).apply("RemoveMember", { team, user: "grace" });
  network.settle();
  assert.throws(() => machine.read("ListTasks"), DENIED);
  assert.throws(accept, { code: "NOT_FOUND" });

  roster.callAs(ada).apply("Invite", { team, email: "Ülo@Example.test" });
  assert.deepEqual(roster.read("ListPeople", { team }).invited, ["Ülo@example.test"]);
});

test("a restored team admits only those whom the roster still has", () => {
  const { network, roster, team, machine } = adasTeam();
  // The backup has grace, who was removed since.
  machine.callAs(new Caller({ machine: "roster", roles: ["keeper"] })).apply("Admit", { user: "grace", name: "grace" });
  assert.deepEqual(machine.callAs(grace).read("ListTasks").tasks, []);
  machine.restore();
  assert.throws(() => machine.read("ListTasks"), DENIED);
  assert.throws(() => roster.callAs(grace).apply("Rejoin", { team }), DENIED);

  roster.callAs(ada).apply("Rejoin", { team });
  network.settle();
  assert.deepEqual(machine.callAs(ada).read("ListTasks").tasks, []);
  assert.throws(() => machine.callAs(grace).read("ListTasks"), DENIED);
});

test("nobody joins a team that is being deleted", () => {
  const { roster, team } = adasTeam();
  const invite = () => roster.apply("Invite", { team, email: "grace@example.test" });
  invite();
  roster.apply("DeleteTeam", { team });
  assert.throws(invite, { code: "FAILED_PRECONDITION" });
  assert.throws(() => roster.apply("Rejoin", { team }), { code: "FAILED_PRECONDITION" });
  assert.deepEqual(roster.callAs(grace).read("GetHome").invitations, []);
});

test("a task takes only its author's upload", () => {
  const { machine } = adasTeam();
  const add = (uploader: string) => machine.apply("AddTask", { title: "Read", file: machine.upload({ content: "hello", uploader }) });
  assert.throws(() => add("grace"), DENIED);
  add("ada");
  assert.deepEqual(machine.read("ListTasks").tasks.map(({ file }) => file?.size), [5n]);
});

test("a page of tasks begins where the one before ends", () => {
  const { machine } = adasTeam();
  for (let number = 1; number <= 52; number++) machine.apply("AddTask", { title: `${number}` });
  const { tasks, next } = machine.read("ListTasks", { start: machine.read("ListTasks").next });
  assert.deepEqual([tasks.map(({ title }) => title), next], [["2", "1"], undefined]);
});
