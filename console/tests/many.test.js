// An open host with 5,000 machines.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { Stage, button, inspect, row, seen, visit } from "./stage.js";

const MACHINES = 5000;
const stage = new Stage();

before(async () => {
  await stage.start({ hosts: 1 });
  const numbers = Array(MACHINES).keys();
  async function create() {
    for (const number of numbers)
      await stage.call("telegraft.v1.Machines/Create", {
        name: `tenant/${String(number).padStart(4, "0")}`,
        replicas: 1,
      });
  }
  await Promise.all(Array.from({ length: 32 }, create));
});

after(() => stage.stop());

test("one of 5,000 machines is found, and the host is asked only about those that are shown", async () => {
  const page = await stage.open(stage.hosts[0], "/ui/machines");
  await seen(page, "5,001 machines");
  await seen(row(page, "tenant/0023"), "none");
  assert.equal(await page.locator("tbody tr").count(), 25);
  await inspect(page, "many");
  await button(page, "Next").click();
  await row(page, "tenant/0024").waitFor();
  await page.getByRole("searchbox").fill("499");
  await seen(page, "15 of 5,001 machines");
  await page.getByRole("link", { name: "tenant/4999" }).click();
  await row(page, "leader").waitFor();
  await visit(page, "Cluster");
  await row(page, "5,001 of 5,001").waitFor();
  const called = new Set([...stage.called].map((call) => call.split("/").pop()));
  assert.ok(called.has("Replicas") && !called.has("Status"), [...called].join());
});
