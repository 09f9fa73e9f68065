// A project on three hosts whose `main` has no module. The tests are steps of one visit.

import assert from "node:assert/strict";
import { copyFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { Stage, button, card, inspect, modulePath, row, seen, until, visit } from "./stage.js";

const MARKUP = "<img src=x>";
const stage = new Stage();
const run = (...words) => stage.run(...words, "--timeout", "60s");
let page;

function deploy(greeting) {
  const file = `
    name = "desk"
    machines.front = { module = "chat.wasm", settings = { greeting = "${greeting}" } }
    machines."team/*" = { module = "chat.wasm" }`;
  writeFileSync(join(stage.folder, "telegraft.toml"), file);
  return run("deploy", stage.folder);
}

before(async () => {
  await stage.start({ hosts: 3, empty: true });
  copyFileSync(modulePath("chat"), join(stage.folder, "chat.wasm"));
  await deploy("hello");
  page = await stage.open(stage.hosts[0], "/ui/data");
});

after(() => stage.stop());

test("the default machine is the project's, and main can still be chosen", async () => {
  await seen(page.getByRole("navigation"), "Machine front");
  await visit(page, "Machines");
  await page.getByRole("link", { name: "main", exact: true }).click();
  await page.reload();
  await seen(page.getByRole("navigation"), "Machine main");
});

test("pages of the cluster and of a named machine do not wait for the default", async () => {
  await page.addInitScript(`new MutationObserver(() => {
    window.wasBlank ||= document.querySelector("#content:empty") !== null;
  }).observe(document, { childList: true, subtree: true })`);
  for (const path of ["cluster", "machine?machine=front"]) {
    await page.goto(`http://${stage.hosts[0].client}/ui/${path}`);
    await seen(page.getByRole("navigation"), "Machine front");
    assert.equal(await page.evaluate("window.wasBlank"), false, path);
  }
});

test("revisions are listed with their differences, and drift is found on request", async () => {
  await visit(page, "Projects");
  await seen(card(page, "Revision 1"), "done");
  await deploy(MARKUP);
  await seen(card(page, "Revision 2"), "done");
  await seen(card(page, "Revision 2"), "greeting");
  assert.ok(![...stage.called].some((call) => call.endsWith("/Drift")));
  await button(page, "Check for drift").click();
  await seen(page, "Nothing has drifted");
  await run("setting", "set", "greeting=other", "--machine", "front");
  await button(page, "Check for drift").click();
  await row(card(page, "Drift"), "greeting").waitFor();
  await seen(card(page, "Drift"), "telegraft deploy --revision 2");
});

test("the errors of all of its machines are shown once, as text", async () => {
  await run("machine", "create", "team/a");
  await run("machine", "create", "other", "--from", "front");
  for (const machine of ["other", "front", "team/a"]) {
    const session = ["--client-id", "test", "--request-id", "1"];
    await until(() =>
      assert.rejects(run("request", `a.v1.A/${MARKUP}`, "--raw", "00", "--machine", machine, ...session), /REJECTED/),
    );
  }
  const errors = card(page, "Recent errors");
  for (const machine of ["front", "team/a"]) await seen(row(errors, machine), MARKUP);
  assert.equal(await row(errors, MARKUP).count(), 2);
  assert.equal(await page.locator("main img").count(), 0);
  await inspect(page, "projects");
});

test("another project is chosen, and shows its routes and errors, however many machines it names", async () => {
  const routes = [{ httpMethod: "POST", path: "/hook", machine: "other", method: "a.v1.A/Take", public: true }];
  await stage.call("telegraft.v1.Projects/Set", {
    name: "hooks",
    machines: ["other", ...Array.from({ length: 256 }, (_, place) => `spare/${place}`)],
    current: { domains: ["hooks.test"], routes },
  });
  await button(page, "hooks").click();
  await seen(row(card(page, "Routes"), "POST /hook"), "public");
  await seen(row(card(page, "Recent errors"), "other"), MARKUP);
  assert.equal(await row(card(page, "Recent errors"), MARKUP).count(), 1);
  await inspect(page, "routes");
});
