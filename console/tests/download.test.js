// The Data page's download, which is an export of the host.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { ADMIN, Stage, button, row, seen, signIn } from "./stage.js";

const stage = new Stage();
let page;

before(async () => {
  await stage.start({ hosts: 1, closed: true });
  for (const name of ["-5", "=1+1", "'=1+1"]) await stage.run("call", "CreateUser", JSON.stringify({ name }));
  // The file takes several messages of the export.
  await stage.run(
    "sql",
    "--write",
    `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
    INSERT INTO users (id, name) SELECT CAST(i AS BLOB), printf('user %d %.500c', i, 'x') FROM n`,
  );
  page = await stage.open(stage.hosts[0], "/ui/data");
  await signIn(page, ADMIN);
});

after(() => stage.stop());

async function downloaded() {
  const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Download CSV").click()]);
  return readFileSync(await download.path(), "utf8");
}

test("a download has all pages of a table, and is the file that `telegraft export` writes", async () => {
  await button(page, "users").click();
  await button(page, "Next").click();
  await button(page, "Previous").and(page.locator(":enabled")).waitFor();
  const exported = join(stage.folder, "users.csv");
  await stage.run("export", exported, "--table", "users");
  assert.ok((await downloaded()) === readFileSync(exported, "utf8"), "the download differs from the export");
  await seen(page, "The file has 3,003 rows");
});

test("a download has all rows that a filter selects", async () => {
  await page.getByLabel("Column").selectOption("name");
  await page.getByLabel("Value").fill("user 29");
  await button(page, "Filter").click();
  await row(page, "user 2900").waitFor();
  assert.equal((await downloaded()).match(/"user 29/g).length, 111);
});

test("the rows of an earlier index cannot be downloaded, because an export has the newest state", async () => {
  const { index } = JSON.parse((await stage.run("sql", "SELECT 1")).stdout);
  await page.getByLabel("At index").fill(String(index));
  await button(page, "Run").click();
  await button(page, "Download CSV").and(page.locator(":disabled")).waitFor();
});
